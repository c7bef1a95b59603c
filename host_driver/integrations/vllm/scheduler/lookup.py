"""Finds the longest hit for which the agent has the blocks of all groups and shards."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import compress
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.key_batches import keys_by_root
from host_driver.integrations.vllm.protocol.groups import (
    FULL,
    STATE,
    WINDOW,
    CacheGroup,
    CacheGroups,
    Ends,
)
from kvlane.capsule import MAX_HINTED_KEYS, Mark
from kvlane.limits import KEY_BYTES, MAX_KEYS_PER_CAPSULE

_TRIED_ENDS = (4, 256)
_MOST_PARTIAL_ENDS = 1024
"""A lookup tries so many hashes within blocks, back from the end of the stored full attention."""

Names = Callable[[int, range | Ends], list[bytes]]
"""Returns the names of a request's blocks, by group and positions."""


class Hit(NamedTuple):
    """The prefix of a prompt that the agent has, beyond the part that the engine has itself."""

    tokens: int
    shared_tokens: int
    """The tokens whose full attention is there, which an earlier prompt has had too."""


class StoredParts:
    """Asks for one group's blocks by name. A block counts only if all its shards are stored."""

    def __init__(self, links: Sequence[tuple[AgentLink, Sequence[bytes]]]) -> None:
        """Each link comes with the root keys that it can see."""
        self._links = links

    @property
    def is_up(self) -> bool:
        """Whether all links reach an agent."""
        return all(link.is_up for link, _ in self._links)

    def match(self, chains: Sequence[Sequence[bytes]]) -> list[int]:
        """Return the length of each chain's stored prefix. A silent agent has no blocks."""
        return [self.stored_prefix(names) or 0 for names in chains]

    def stored_prefix(self, names: Sequence[bytes], mark: Mark = Mark.TENTATIVE) -> int | None:
        """Count a chain's first stored blocks, as a use of them; None if the agent does not answer.

        It asks piece by piece, so that a miss costs no keys beyond its piece.
        """
        # A link that is still connecting may be compiling the kernel of the keys.
        if not self.is_up:
            return None
        for first in range(0, len(names), MAX_KEYS_PER_CAPSULE):
            piece = names[first : first + MAX_KEYS_PER_CAPSULE]
            found = len(piece)
            for link, roots in self._links:
                if (lengths := link.match_chains(list(keys_by_root(roots, piece)), mark)) is None:
                    return None
                found = min(found, *lengths)
            if found < len(piece):
                return first + int(found)
        return len(names)

    def order(self, names: Sequence[bytes]) -> None:
        """Tell the agent that blocks form one chain, which it then evicts from its end."""
        for link, roots in self._links:
            if link.is_up:
                link.hint_chains(list(keys_by_root(roots, names[:MAX_HINTED_KEYS])))

    def probe(self, names: Sequence[bytes]) -> NDArray[np.bool_] | None:
        """Mark the stored blocks, without counting a lookup; None if the agent does not answer."""
        if not self.is_up:
            return None
        stored = np.ones(len(names), np.bool_)
        for link, roots in self._links:
            found = link.probe(keys_by_root(roots, names).reshape(-1, KEY_BYTES))
            if found is None:
                return None
            stored &= found.reshape(len(roots), len(names)).all(axis=0)
        return stored

    def exist(self, names: Sequence[bytes]) -> NDArray[np.bool_]:
        """Like ``probe``, but a silent agent has no blocks."""
        stored = self.probe(names)
        return np.zeros(len(names), np.bool_) if stored is None else stored

    def close(self) -> None:
        """End the connections, which all groups share."""
        for link, _ in self._links:
            link.close()


class StoredPrompts:
    """Asks for the blocks of prompts. All lengths are tokens, and multiples of ``step_tokens``."""

    def __init__(self, parts: Sequence[StoredParts], groups: CacheGroups) -> None:
        """``parts`` has an entry for each group."""
        self.parts = parts
        self.groups = groups
        self._full = groups.of_kind(FULL)
        self._tails = groups.of_kind(WINDOW, STATE)

    def longest_hit(self, names: Names, start: int, most: int) -> Hit:
        """Return the longest hit for an engine that has ``start`` tokens itself.

        With windows or states, shorter hits may not exist. If the engine has all, nothing is asked.
        """
        hit = self._hit_of_whole_blocks(names, start, most)
        if not self.groups.has_partial_hits or start == most:
            return hit
        size, step = self.groups.hit_tokens, self.groups.hash_tokens
        last = min(most, hit.shared_tokens + size)
        tried = range(last, max(hit.tokens, start), -step)[:_MOST_PARTIAL_ENDS]
        ends = [end for end in tried if end % size]
        for at, parts in enumerate(self.parts):
            ends = list(compress(ends, parts.exist(names(at, Ends(ends))))) if ends else ends
        return Hit(ends[0], hit.shared_tokens) if ends else hit

    def _hit_of_whole_blocks(self, names: Names, start: int, most: int) -> Hit:
        end = self._match(names, start, most, Mark.TENTATIVE) or start
        shared = end if self._full else 0
        if not self._tails or start == most:
            return Hit(end, shared)
        ends = np.arange(end, max(start - 1, 0), -self.groups.hit_tokens)
        # The last ends are the usual ones, and need few keys.
        for tried in filter(len, np.split(ends, _TRIED_ENDS)):
            left = tried
            for at, group in self._tails.items():
                left = self._with_tail(names, at, group, left) if len(left) else left
            if len(left):
                return Hit(int(left[0]), shared)
        return Hit(0, shared)

    def needs_refresh(self, start: int, most: int) -> bool:
        """Whether one MATCH has not shown the whole prompt to the agent."""
        return any(
            start or most // group.block_tokens > MAX_KEYS_PER_CAPSULE
            for group in self._full.values()
        )

    def refresh(self, names: Names, start: int, most: int) -> int | None:
        """Use the full attention before ``start``, and return how much of it is stored.

        None means that the agent has not answered.
        """
        stored = self._match(names, 0, start, Mark.REFRESH)
        for at, group in self._full.items():
            self.parts[at].order(names(at, group.needed(most)))
        return stored

    def _match(self, names: Names, start: int, most: int, mark: Mark) -> int | None:
        """Return where the stored full attention after ``start`` ends; None without an answer."""
        end = most
        for at, group in self._full.items():
            size = group.block_tokens
            asked = names(at, range(start // size, most // size))
            if (found := self.parts[at].stored_prefix(asked, mark)) is None:
                return None
            end = min(end, start + found * size)
        return end - end % self.groups.hit_tokens

    def _with_tail(
        self, names: Names, at: int, group: CacheGroup, ends: NDArray[np.int64]
    ) -> NDArray[np.int64]:
        """Return those of some falling ends before which a group has its window or state."""
        firsts = np.maximum(ends - group.reach_tokens, 0) // group.block_tokens
        stops = ends // group.block_tokens
        asked = range(firsts[-1], stops[0])
        missing = np.cumsum(np.insert(~self.parts[at].exist(names(at, asked)), 0, False))
        return ends.compress(missing[stops - asked.start] == missing[firsts - asked.start])
