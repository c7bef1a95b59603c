"""Drafts: the blocks that writers have stored and not committed. They live only in memory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

from dpu_agent.conversations.holds import Holds
from dpu_agent.conversations.tree import StoredBlock
from kvlane.errors import CapacityError, StaleVersionError
from kvlane.limits import MAX_CONVERSATION_BLOCKS, MAX_DRAFT_BYTES, MAX_SESSION_DRAFT_BYTES

NO_SESSION = 0
"""The session of the drafts with which a conversation comes from another member."""
_BLOCK_BYTES = 512
"""The memory of a draft, and of each of its blocks without the tokens."""
_MOST_DISCARDED_KEYS = 1 << 18


@dataclass(eq=False, slots=True)
class Draft:
    """One writer's blocks."""

    session: int
    number: int
    conversation: bytes
    namespace: str
    is_held: bool
    is_cold: bool
    """The files compress its blocks, because a window will leave them behind."""
    blocks: list[StoredBlock] = field(default_factory=list)
    sources: Sequence[bytes] = ()
    """The keys of unlisted rows, from which its last write joins a block."""


def is_mere_list(row_bytes: int, blocks: Sequence[StoredBlock], *, is_held: bool) -> bool:
    """Return whether a version only lists an engine's cache, and so forces no write of a block.

    Such a version has neither rows nor tokens, and any client of the engine can ask for one.
    """
    return not (is_held or row_bytes or any(block.tokens for block in blocks))


class Drafts:
    """A draft's blocks are never collected or refused, and are held while its conversation is."""

    def __init__(self, holds: Holds, cold_keys: Counter[bytes]) -> None:
        self._holds, self._cold_keys = holds, cold_keys
        self._drafts: dict[tuple[int, int], Draft] = {}
        """The one that was written longest ago is first."""
        self._of_conversation: dict[bytes, set[Draft]] = {}
        self._nbytes: Counter[int] = Counter()
        self.keys: Counter[bytes] = Counter()
        self._discarded: dict[bytes, set[bytes]] = {}
        """The keys of each conversation's discarded drafts, which its drop frees too."""
        self._discarded_keys = 0

    def __len__(self) -> int:
        return len(self._drafts)

    def write(self, new: Draft, offset: int, blocks: Sequence[StoredBlock]) -> Draft:
        """Replace the blocks from ``offset`` on. ``new`` stands for a draft that is not open."""
        name = new.session, new.number
        if (draft := self._drafts.get(name, new)).is_held != new.is_held and not offset:
            self.discard(draft)
            draft = new
        if offset > len(draft.blocks) or draft.conversation != new.conversation:
            raise StaleVersionError(
                "the agent has lost the uncommitted appends, by a restart, a drop or a limit; "
                "read the conversation, and append again"
            )
        if offset + len(blocks) > MAX_CONVERSATION_BLOCKS:
            raise CapacityError(f"a draft has {MAX_CONVERSATION_BLOCKS} blocks at most; commit it")
        self._make_room(draft, _bytes_of(blocks) + _BLOCK_BYTES)
        if draft.is_held:
            with self._holds.undone_on_error(), self._holds.within_limits(draft.namespace):
                self._holds.change(draft.namespace, blocks, 1)
        if self._drafts.pop(name, None) is None:
            self._of_conversation.setdefault(draft.conversation, set()).add(draft)
            self._nbytes[draft.session] += _BLOCK_BYTES
        self._drafts[name] = draft
        self._count(draft, blocks, 1)
        self._note_discarded(draft, offset)
        self._release(draft, offset)
        draft.blocks += blocks
        return draft

    def protect(self, draft: Draft, sources: Sequence[bytes]) -> None:
        """Replace a draft's sources. As its blocks, they are never refused or cleared."""
        self._holds.admit([(key,) for key in sources], 1)
        self._holds.admit([(key,) for key in draft.sources], -1)
        draft.sources = sources

    def _make_room(self, draft: Draft, nbytes: int) -> None:
        """End the session's oldest drafts, whose writers may be gone."""
        while self._nbytes[draft.session] + nbytes > MAX_SESSION_DRAFT_BYTES:
            own = (each for each in self._drafts.values() if each.session == draft.session)
            if (oldest := next((each for each in own if each is not draft), None)) is None:
                raise CapacityError("the list of uncommitted blocks is too long; commit more often")
            self.discard(oldest)
        if self._nbytes.total() + nbytes > MAX_DRAFT_BYTES:
            raise CapacityError("the agent lists too many uncommitted blocks; commit more often")

    def _count(self, draft: Draft, blocks: Sequence[StoredBlock], sign: int) -> None:
        self._holds.admit(blocks, sign)
        self._nbytes[draft.session] += sign * _bytes_of(blocks)
        for counts in (self.keys, self._cold_keys)[: 1 + draft.is_cold]:
            for block in blocks:
                if count := counts.get(block.stored_key, 0) + sign:
                    counts[block.stored_key] = count
                else:
                    counts.pop(block.stored_key)

    def _release(self, draft: Draft, offset: int) -> None:
        if blocks := draft.blocks[offset:]:
            del draft.blocks[offset:]
            self._count(draft, blocks, -1)
            if draft.is_held:
                self._holds.change(draft.namespace, blocks, -1)

    def is_open(self, draft: Draft) -> bool:
        """Return whether a draft has not ended."""
        return self._drafts.get((draft.session, draft.number)) is draft

    def end(self, draft: Draft) -> None:
        """Forget a draft; its blocks stay as ordinary ones."""
        if self.is_open(draft):
            self._release(draft, 0)
            self.protect(draft, ())
            del self._drafts[draft.session, draft.number]
            self._of_conversation[draft.conversation].remove(draft)
            if not self._of_conversation[draft.conversation]:
                del self._of_conversation[draft.conversation]
            self._nbytes -= Counter({draft.session: _BLOCK_BYTES})

    def discard(self, draft: Draft) -> None:
        """End a draft that was not committed."""
        self._note_discarded(draft, 0)
        self.end(draft)

    def _note_discarded(self, draft: Draft, offset: int) -> None:
        """Note the blocks from ``offset`` on. Beyond the limit, the oldest notes are forgotten."""
        if not (blocks := draft.blocks[offset:]):
            return
        keys = self._take_discarded(draft.conversation)
        keys.update(block.stored_key for block in blocks)
        self._discarded[draft.conversation] = keys
        self._discarded_keys += len(keys)
        while self._discarded_keys > _MOST_DISCARDED_KEYS:
            self._take_discarded(next(iter(self._discarded)))

    def _take_discarded(self, conversation: bytes) -> set[bytes]:
        keys = self._discarded.pop(conversation, set())
        self._discarded_keys -= len(keys)
        return keys

    def outdate(self, conversation: bytes) -> None:
        """End the holds of a conversation's drafts, which a new version has made stale."""
        for draft in self.of(conversation):
            if draft.is_held:
                self._holds.change(draft.namespace, draft.blocks, -1)
                draft.is_held = False

    def of(self, conversation: bytes) -> list[Draft]:
        """Return a conversation's drafts."""
        return list(self._of_conversation.get(conversation, ()))

    def end_all(self, conversations: Iterable[bytes]) -> list[bytes]:
        """End the drafts of some conversations; return their keys, with the discarded ones."""
        keys: list[bytes] = []
        for conversation in conversations:
            for draft in self.of(conversation):
                keys += [block.stored_key for block in draft.blocks]
                self.end(draft)
            keys += self._take_discarded(conversation)
        return keys

    def end_orphans(self, is_open: Callable[[int], bool]) -> None:
        """End the drafts of the sessions that are not open."""
        if ended := {session for session in self._nbytes if session and not is_open(session)}:
            for draft in [each for each in self._drafts.values() if each.session in ended]:
                self.discard(draft)


def _bytes_of(blocks: Sequence[StoredBlock]) -> int:
    return _BLOCK_BYTES * len(blocks) + sum(len(block.tokens) for block in blocks)
