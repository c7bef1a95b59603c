"""A conversation as a host writes and reads it: tokens, and one row of bytes for each."""

from __future__ import annotations

import secrets
import threading
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise, takewhile
from typing import Any, TypedDict

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.interrupts import defers_signals
from host_driver.connection.switch import Switch
from host_driver.conversations.by_name import fork_message, version_number, whole_number
from host_driver.conversations.calls import ConversationCalls, pieces_of
from host_driver.conversations.rows import (
    ChainPosition,
    Increment,
    Rows,
    Tokens,
    rows_of,
    span_of,
    tokens_of,
)
from host_driver.conversations.transfers import retrieve_prefix, write_piece
from host_driver.operations.buffers import view_of
from host_driver.operations.typed_buffers import require_coded_rows, require_stored_type
from kvlane.control.conversations import ListedBlock, blocks_of, version_made_by
from kvlane.control.v1 import conversations_pb2 as messages
from kvlane.errors import ConfigError, StaleVersionError
from kvlane.keys import token_array
from kvlane.limits import MAX_BLOCK_BYTES, MAX_CONVERSATION_TOKENS, MAX_JOINED_BLOCKS

DEFAULT_BLOCK_TOKENS, DEFAULT_INCREMENT_TOKENS, DEFAULT_SINK_TOKENS = 16, 256, 4


class ConversationOptions(TypedDict, total=False):
    """The options of ``conversation``. All but the first are kept from the next commit on."""

    increment_tokens: int
    """Appends go to the agent when so many tokens wait; 256 by default."""
    window_tokens: int
    """The last tokens that stay in the top tier; the middle is demoted. 0 means no window."""
    sink_tokens: int
    """The first tokens that stay there too; 4 by default."""
    drop_middle: bool
    idle_s: int
    """The time without use after which it expires; 0 leaves that to the agent."""
    max_age_s: int


@dataclass(frozen=True, slots=True, eq=False)
class ConversationRows:
    """The result of ``read``, which unpacks as ``tokens, rows``."""

    tokens: Tokens
    rows: Rows
    version: int
    """0 if nothing is committed."""
    is_whole: bool
    """False if rows are lost, or a member that may have the conversation does not answer."""
    lost_tokens: Tokens
    """The tokens after the first lost row, unless their data key is destroyed."""
    dropped: range
    """The positions that a window has dropped. The rows before and after them are adjacent."""

    def __iter__(self) -> Iterator[NDArray[Any]]:
        return iter((self.tokens, self.rows))

    def __repr__(self) -> str:
        told = f"ConversationRows: {len(self.tokens)} tokens of version {self.version}"
        if self.dropped:
            told += f", without {self.dropped.start} to {self.dropped.stop - 1}"
        if not self.is_whole:
            told += "; the rest is lost or out of reach, so compute it again"
        return told


@dataclass(slots=True)
class _Draft:
    """A writer's progress since the version on which it stands."""

    position: ChainPosition
    kept_tokens: int
    row_bytes: int
    is_rewound: bool = False
    blocks: int = 0
    waiting: list[tuple[Tokens, Rows]] = field(default_factory=list)
    waiting_tokens: int = 0
    commit_id: int = field(default_factory=lambda: secrets.randbits(64))
    is_in_doubt: bool = False
    """A commit has failed, and may have made a version all the same."""
    base: bytes = b""
    """The stamp of that version, once the draft relies on its blocks."""
    follows_discarded: bool = False
    """The appends before it were discarded as stale, and the writer has not read since."""


class SyncConversation:
    """Made by ``SyncDpu.conversation``. Any thread may call; the calls take turns."""

    def __init__(self, switch: Switch, root_key: bytes, name: str, **options: Any) -> None:
        self._calls, self._lock = ConversationCalls(switch, root_key, name), threading.RLock()
        self.name = name
        self.block_tokens = switch.needed_session().namespace.block_tokens or DEFAULT_BLOCK_TOKENS
        whole_number("the namespace's block_tokens", self.block_tokens, 1, MAX_JOINED_BLOCKS)
        increment = options.pop("increment_tokens", DEFAULT_INCREMENT_TOKENS)
        self._increment_tokens = whole_number("increment_tokens", increment, 1)
        self._terms = _terms_of(options, self.block_tokens)
        self._draft: _Draft
        self._draft_number = secrets.randbits(64)
        """All its drafts have it, so each replaces a discarded one in the agent."""
        self._open()

    @property
    def version(self) -> int:
        """The version on which this writer stands; 0 before the first commit."""
        return self._facts.versions[-1].number if self._facts.versions else 0

    @property
    def length(self) -> int:
        """The position of the next token, with the uncommitted appends."""
        return self._draft.position.tokens + self._draft.waiting_tokens

    @defers_signals
    def append(self, tokens: Any, rows: Any) -> None:
        """Add tokens, each with a row of the same length; the buffers are free on return.

        ``rows`` is an array, CPU tensor or list with a row for each token, or all rows as bytes.
        After an error nothing is appended.
        """
        ids = token_array(tokens)
        new, typed = rows_of(rows, len(ids))
        require_stored_type(typed, (session := self._calls.switch.needed_session()).quantised_type)
        if len(ids):
            require_coded_rows(session.coded_layout, self.block_tokens, new.shape[1])
        with self._lock:
            if not len(ids):
                return
            draft, end = self._draft, self.length + len(ids)
            self._require_fitting(new.shape[1], end)
            left = end - draft.position.tokens
            if left >= self._increment_tokens:
                left = min(end % self.block_tokens, left)
                left *= left < self._increment_tokens
                self._send([*draft.waiting, (ids, new)], left)
                return
            draft.waiting.append((ids.copy(), new.copy()))
            draft.waiting_tokens, draft.row_bytes = left, new.shape[1]

    @defers_signals
    def commit(self) -> int:
        """Make the appends a version, and return its number. With files it survives a crash.

        ``StaleVersionError``: another writer was first, and the appends are discarded. After any
        other error, call it again: the appends count once.
        """
        with self._lock:
            if self._draft.follows_discarded and not self._has_changes():
                raise StaleVersionError(
                    "the appends were discarded by the last error; read the conversation, and "
                    "append again"
                )
            terms = messages.ConversationTerms()
            terms.CopyFrom(self._facts.terms)
            terms.MergeFrom(self._terms)
            if self._has_changes() or not self.version or terms != self._facts.terms:
                self._send(self._draft.waiting, 0, commits=True)
            return self.version

    @defers_signals
    def read(self, version: int | None = None, *, into: Any = None) -> ConversationRows:
        """Return a version, by default the newest, as far as its blocks are left.

        Unless it has uncommitted appends, a writer that reads the newest version goes on behind
        the rows that it gets. ``into`` is a buffer for all rows, such as registered memory.
        """
        number = version_number(version)
        with self._lock, self._calls.tie.held():
            answer = self._calls.read(number)
            facts, listed = _with_rows(answer.conversation), blocks_of(answer.blocks)
            blocks = list(takewhile(lambda block: block.tokens, listed))
            buffer = _buffer_for(into, sum(block.length for block in blocks))
            count = retrieve_prefix(self._calls, blocks, buffer, in_cluster=bool(facts.member))
            if version is None and not self._has_changes():
                self._stand_on(facts, blocks[:count])
        tokens, gaps = tokens_of(blocks[:count]), pairwise([ListedBlock(b"", 0, 0, 0), *listed])
        return ConversationRows(
            tokens,
            buffer[: len(tokens) * facts.row_bytes].reshape(len(tokens), facts.row_bytes),
            number or (facts.versions[-1].number if facts.versions else 0),
            count == len(listed) and not answer.unheard,
            tokens_of(blocks[count:]),
            next((range(a.end, b.start) for a, b in gaps if a.end != b.start), range(0)),
        )

    @defers_signals
    def versions(self) -> dict[int, int]:
        """Return the length of each kept version, by its number."""
        kept = self._calls.read(last_tokens=1).conversation.versions
        return {each.number: each.tokens for each in kept}

    @defers_signals
    def revert(self, version: int) -> int:
        """Commit a kept version's content as the next version, and discard uncommitted appends."""
        with self._lock:
            asked = messages.ConversationRevert(
                version=whole_number("version", version, 1), base=self._stamp
            )
            (facts,) = self._calls.change(revert=asked)
            self._open(facts.versions[-1].number, facts)
            return self.version

    @defers_signals
    def rewind(self, length: int) -> None:
        """Go on behind the first ``length`` committed tokens, and discard uncommitted appends."""
        with self._lock:
            most = self._facts.versions[-1].tokens if self.version else 0
            length = whole_number("length", length, 0, most)
            listed = []
            if length:
                last_tokens = most - length + self.block_tokens
                listed = blocks_of(self._calls.read(self.version, last_tokens).blocks)
            kept = [block for block in listed if block.end <= length and block.tokens]
            position = ChainPosition(self.block_tokens, self._calls.root_key).after(kept)
            cut = next(
                (b for b in listed if b.start == position.tokens < length and b.tokens), None
            )
            if (position.tokens < length and cut is None) or (
                length >= self.block_tokens and position.parent == self._calls.root_key
            ):
                raise ConfigError(
                    f"the block before {length} is dropped; keep a whole block of the window"
                )
            self._draft = _Draft(position, position.tokens, self._facts.row_bytes, length < most)
            if cut is not None:
                part = position.part(tokens_of([cut])[: length - cut.start], self._facts.row_bytes)
                try:
                    self._write(Increment([part], [cut.key]), self._draft.row_bytes, False)
                except BaseException:
                    self._begin(self._facts, self._committed)
                    raise

    @defers_signals
    def fork(self, name: str, version: int | None = None) -> SyncConversation:
        """Return a new conversation with a committed version, by default this writer's.

        It shares the blocks, has the same options, and is not held. ``StaleVersionError``: the
        conversation was dropped and begun anew, and this writer has not read since.
        """
        with self._lock:
            asked = fork_message(name, self.version or None if version is None else version)
            seen = {each.number: each.stamp for each in self._facts.versions}
            asked.stamp = seen.get(asked.version, b"")
            self._calls.change(fork=asked)
        switch, root_key = self._calls.switch, self._calls.root_key
        return SyncConversation(switch, root_key, name, increment_tokens=self._increment_tokens)

    @defers_signals
    def hold(self, ttl_s: float) -> None:
        """Keep all versions and later appends from eviction and expiry, for ``ttl_s`` from now.

        0 ends the hold. ``OverQuotaError``: the tenant would hold more than its limit.
        """
        self._calls.hold(ttl_s)

    @defers_signals
    def prefetch(self) -> None:
        """Promote the newest version's blocks, as far as they fill half of the top tier."""
        self._calls.change(prefetch=True)

    @defers_signals
    def drop(self) -> None:
        """Remove the conversation, and free the blocks that nothing else needs.

        A drop that fails may take effect all the same, so repeat it or ``read`` before an append.
        """
        with self._lock:
            self._calls.change(drop=True)
            self._stand_on(messages.Conversation(), [])

    @property
    def _stamp(self) -> bytes:
        return self._facts.versions[-1].stamp if self._facts.versions else b""

    def _has_changes(self) -> bool:
        return bool(self._draft.blocks or self._draft.waiting or self._draft.is_rewound)

    def _open(self, version: int = 0, facts: messages.Conversation | None = None) -> None:
        answer = self._calls.read(version, self.block_tokens)
        blocks = blocks_of(answer.blocks)
        is_known = answer.conversation.row_bytes and all(block.tokens for block in blocks)
        self._stand_on(facts or answer.conversation, blocks if is_known else [])

    def _stand_on(self, facts: messages.Conversation, last: Sequence[ListedBlock]) -> None:
        """Begin a draft behind these blocks of the newest version."""
        self._begin(facts, ChainPosition(self.block_tokens, self._calls.root_key).after(last))

    def _begin(self, facts: messages.Conversation, position: ChainPosition) -> None:
        self._facts, self._committed = facts, position
        self._draft = _Draft(position, position.tokens, facts.row_bytes)
        self._calls.tie.has_draft = False

    def _require_fitting(self, row_bytes: int, end: int) -> None:
        namespace = self._calls.switch.needed_session().namespace
        stated = namespace.block_bytes / self.block_tokens if namespace.block_tokens else 0
        wanted = self._facts.row_bytes or (self._draft.row_bytes if self.length else 0) or stated
        if wanted and row_bytes != wanted:
            raise ConfigError(
                f"a row has {row_bytes} bytes; those of {self.name!r} have {wanted:.10g}"
            )
        if end > MAX_CONVERSATION_TOKENS or row_bytes * self.block_tokens > MAX_BLOCK_BYTES:
            raise ConfigError(
                f"a conversation has {MAX_CONVERSATION_TOKENS} tokens at most, and a block "
                f"{MAX_BLOCK_BYTES} bytes; begin another, or lower block_tokens"
            )

    def _send(self, runs: list[tuple[Tokens, Rows]], left: int, *, commits: bool = False) -> None:
        """Send all but the last ``left`` tokens of these runs."""
        draft, plan, waiting = self._draft, Increment(), []
        if runs:
            ids, rows = np.concatenate([each for each, _ in runs]), [each for _, each in runs]
            sent = len(ids) - left
            plan = draft.position.increment(ids[:sent], rows)
            waiting = [(ids[sent:].copy(), span_of(rows, sent, len(ids)).copy())] if left else []
        self._write(plan, runs[-1][1].shape[1] if runs else draft.row_bytes, commits)
        draft.waiting, draft.waiting_tokens = waiting, left

    def _write(self, plan: Increment, row_bytes: int, commits: bool) -> None:
        try:
            self._write_pieces(plan, row_bytes, commits)
        except StaleVersionError as error:
            draft = self._draft
            facts = self._calls.read(last_tokens=1).conversation if draft.is_in_doubt else None
            made = version_made_by(facts, draft.commit_id) if facts else None
            if made and draft.blocks and made.tokens >= draft.position.tokens:
                # That version has ended the agent's draft, and has all its blocks.
                draft.base = made.stamp
                draft.blocks = 0
                draft.kept_tokens = draft.position.tokens
                self._write(plan, row_bytes, commits)
                return
            self._begin(self._facts, self._committed)
            self._draft.follows_discarded = True
            if draft.is_in_doubt:
                raise StaleVersionError(
                    f"{error.cause}, and an earlier try of this commit may have lasted; read the "
                    f"conversation, and append only the tokens that it lacks"
                ) from None
            raise

    def _write_pieces(self, plan: Increment, row_bytes: int, commits: bool) -> None:
        draft, position = self._draft, self._draft.position.after(plan.blocks)
        fields = {"draft": self._draft_number, "terms": self._terms}
        fields["base"] = draft.base or self._stamp
        kept_tokens, tokens = draft.kept_tokens, position.tokens
        if self.version and not (plan.blocks or draft.base or self._has_changes()):
            # Only the options change, so the tokens of lost rows stay too.
            kept_tokens = tokens = self._facts.versions[-1].tokens
        fields |= {"row_bytes": row_bytes, "kept_tokens": kept_tokens}
        fields["commit_id"] = draft.commit_id
        if draft.is_in_doubt:
            fields["repeated_tokens"] = tokens
        self._calls.tie.has_draft = True
        try:
            for piece in pieces_of(plan.blocks):
                fields["offset"] = draft.blocks + piece.start
                fields["commits"] = commits and piece.stop == len(plan.blocks)
                answer = write_piece(self._calls, plan, piece, fields)
        except BaseException as error:
            if commits and not isinstance(error, StaleVersionError):
                draft.is_in_doubt = True
            raise
        if commits:
            self._begin(answer.conversation, position)
        else:
            draft.position, draft.row_bytes = position, row_bytes
            draft.blocks += len(plan.blocks)


def _terms_of(options: dict[str, Any], block_tokens: int) -> messages.ConversationTerms:
    known = list(ConversationOptions.__annotations__)
    if unknown := sorted(options.keys() - known):
        raise ConfigError(f"{unknown[0]} is no option of a conversation; use {', '.join(known)}")
    if not isinstance(drops := options.pop("drop_middle", None), bool | None):
        raise ConfigError(f"drop_middle is {drops!r}; pass True or False")
    numbers = {name: whole_number(name, value, 0) for name, value in options.items()}
    if window := numbers.get("window_tokens"):
        whole_number("window_tokens", window, block_tokens)
        numbers.setdefault("sink_tokens", DEFAULT_SINK_TOKENS)
    elif drops or numbers.get("sink_tokens"):
        raise ConfigError("drop_middle and sink_tokens need a window; pass window_tokens too")
    return messages.ConversationTerms(drop_middle=drops, **numbers)


def _with_rows(facts: messages.Conversation) -> messages.Conversation:
    if facts.versions and facts.versions[-1].tokens and not facts.row_bytes:
        raise ConfigError(
            f"{facts.name!r} has blocks in an engine's layout; read it by that engine"
        )
    return facts


def _buffer_for(into: Any, nbytes: int) -> NDArray[np.uint8]:
    if into is None:
        return np.empty(nbytes, np.uint8)
    buffer = view_of(into, "into", True).reshape(-1).view(np.uint8)
    if len(buffer) < nbytes:
        raise ConfigError(f"into has {len(buffer)} bytes; pass {nbytes} or more")
    return buffer
