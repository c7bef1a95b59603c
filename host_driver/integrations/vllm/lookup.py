"""Finds the longest hit for which the agent has the blocks of all groups and ranks."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.vllm.groups import FULL, STATE, WINDOW, CacheGroups
from kvlane.keys import adopted_key

Names = Callable[[int, range], list[bytes]]
"""Returns the names of a request's blocks, by group and positions."""


class Hit(NamedTuple):
    """The stored prefix of a prompt."""

    tokens: int
    shared_tokens: int
    """The tokens whose full attention is stored, which an earlier prompt has had too."""


class StoredParts:
    """Asks for blocks by name. A block counts only if the parts of all ranks are stored."""

    def __init__(self, links: Sequence[tuple[AgentLink, Sequence[bytes]]]) -> None:
        """Each link comes with the root keys that it can see."""
        self._links = links

    @property
    def is_up(self) -> bool:
        """Whether all links reach an agent."""
        return all(link.is_up for link, _ in self._links)

    def match(self, chains: Sequence[Sequence[bytes]]) -> list[int]:
        """Return the length of each chain's stored prefix."""

        def ask(link: AgentLink, roots: Sequence[bytes]) -> NDArray[np.int64]:
            keys = [_keys([root], chain) for root in roots for chain in chains]
            found = link.call(lambda dpu: dpu.match_each(keys), np.zeros(len(keys), np.int64))
            return found.reshape(len(roots), -1)

        return list(np.concatenate([ask(*each) for each in self._links]).min(axis=0).tolist())

    def exist(self, names: Sequence[bytes]) -> NDArray[np.bool_]:
        """Mark the stored blocks. Most names may miss by design, so none counts as a lookup."""
        parts = [link.check(_keys(roots, names)) for link, roots in self._links]
        return np.logical_and.reduce(np.concatenate(parts).reshape(-1, len(names)))  # type: ignore[no-any-return]

    def close(self) -> None:
        """End the connections."""
        for link, _ in self._links:
            link.close()


def longest_hit(parts: StoredParts, groups: CacheGroups, names: Names, most_tokens: int) -> Hit:
    """Return the longest hit. With windows or states, shorter ones may not exist."""
    full = [at for at, group in enumerate(groups.each) if group.kind == FULL]
    if full:
        found = parts.match([names(at, groups.each[at].needed(most_tokens)) for at in full])
        sizes = (groups.each[at].block_tokens for at in full)
        most_tokens = min(count * size for count, size in zip(found, sizes, strict=True))
    ends = range(most_tokens - most_tokens % groups.hit_tokens, 0, -groups.hit_tokens)
    tails = {at: group for at, group in enumerate(groups.each) if group.kind in (WINDOW, STATE)}
    shared = ends.start if full else 0
    if not ends or not tails:
        return Hit(ends.start, shared)
    # The last end is the usual one, and needs few keys.
    for tried in filter(None, (ends[:1], ends[1:])):
        asked = {
            at: names(at, range(group.needed(tried[-1]).start, group.needed(tried[0]).stop))
            for at, group in tails.items()
        }
        listed = [name for some in asked.values() for name in some]
        stored = {name for name, is_in in zip(listed, parts.exist(listed), strict=True) if is_in}
        for end in tried:
            if all(stored.issuperset(names(at, group.needed(end))) for at, group in tails.items()):
                return Hit(end, shared)
    return Hit(0, shared)


def _keys(roots: Iterable[bytes], names: Sequence[bytes]) -> list[bytes]:
    return [adopted_key(root, name) for root in roots for name in names]
