"""The control calls on one conversation of a connection."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterator, Sequence
from typing import Any

from host_driver.connection.switch import SessionTie, Switch
from kvlane.control.conversations import (
    ListedBlock,
    blocks_message,
    commit_id_for,
    incomplete_hold,
    keeps_hold,
    require_name,
    scope_of,
    ttl_ms_of,
    version_made_by,
)
from kvlane.control.v1 import conversations_pb2 as messages
from kvlane.errors import (
    AgentUnreachableError,
    CapacityError,
    ConversationUnavailableError,
    SessionError,
)
from kvlane.limits import MAX_WRITTEN_BLOCKS, MAX_WRITTEN_TOKENS

_HOLD_TRIES = 3


class ConversationCalls:
    """The calls block. In an outage they raise, because the host's pool keeps no conversation."""

    def __init__(self, switch: Switch, root_key: bytes, name: str) -> None:
        require_name(name)
        self.switch, self.root_key, self.name = switch, root_key, name
        self.tie = SessionTie(switch)
        self._scope = scope_of(root_key)

    def _call(self, method: str, **fields: Any) -> Any:
        request = getattr(messages, f"{method}Request")(**fields)
        request.conversation.name, request.conversation.scope = self.name, self._scope
        with self.tie.held():
            session = self.tie.needed_session()
            try:
                return session.converse(method, request)
            except SessionError as error:
                if self.switch.why_closed or session is self.switch.session:
                    raise
                raise AgentUnreachableError(
                    f"the session with {session.address} has ended during the call, which may have "
                    "taken effect; repeat a commit, and read the conversation after any other call"
                ) from error

    def read(self, version: int = 0, last_tokens: int = 0) -> messages.ReadConversationResponse:
        """List a version's blocks, or those of its last tokens."""
        answer: messages.ReadConversationResponse = self._call(
            "ReadConversation", version=version, last_tokens=last_tokens
        )
        return answer

    def fetch(self, keys: Sequence[bytes]) -> bool:
        """Have the agent copy blocks from other members; return whether it has the first."""
        return bool(self._call("FetchConversation", keys=keys).has_first)

    def write(
        self, blocks: Sequence[ListedBlock], **fields: Any
    ) -> messages.WriteConversationResponse:
        """Add blocks to a draft; ``fields`` are those of the request."""
        answer: messages.WriteConversationResponse = self._call(
            "WriteConversation", blocks=blocks_message(blocks), **fields
        )
        return answer

    def change(self, **change: Any) -> Sequence[messages.Conversation]:
        """Hold, prefetch, fork, revert or drop."""
        changed: Sequence[messages.Conversation] = self._call(
            "ChangeConversation", **change
        ).conversations
        return changed

    def hold(self, ttl_s: float, lease: str = "") -> Sequence[messages.Conversation]:
        """Set the end of a lease, and return the conversation if it exists."""
        return self.change(hold=messages.ConversationHold(ttl_ms=ttl_ms_of(ttl_s), lease=lease))

    def overwrite(
        self,
        blocks: Sequence[ListedBlock],
        commit_id: int = 0,
        store_again: Callable[[], Sequence[ListedBlock]] | None = None,
    ) -> int:
        """Commit blocks that an engine has stored as a whole version, and return its number.

        With an id from ``commit_id_for``, that lease keeps the version whenever it runs.
        If a block is missing, as after the death of its first writer, ``store_again`` is called
        once, and returns the blocks to commit.
        """
        fields = {"draft": secrets.randbits(64), "overwrites": True, "commit_id": commit_id}
        with self.tie.held():
            answer = self._write_version(blocks, needs_all=store_again is not None, **fields)
            if store_again is not None and answer.missing:
                answer = self._write_version(store_again(), **fields)
        return answer.conversation.versions[-1].number

    def _write_version(
        self, blocks: Sequence[ListedBlock], **fields: Any
    ) -> messages.WriteConversationResponse:
        for piece in pieces_of(blocks):
            is_last = piece.stop == len(blocks)
            answer = self.write(blocks[piece], offset=piece.start, commits=is_last, **fields)
        return answer

    def hold_commit(self, blocks: Sequence[ListedBlock], commit_id: int, ttl_s: float) -> None:
        """Hold the version that ``overwrite`` has made, and commit it again if it is gone."""
        if not any(version_made_by(facts, commit_id) for facts in self.hold(ttl_s)):
            self.overwrite_and_hold(blocks, ttl_s, "")

    def overwrite_and_hold(self, blocks: Sequence[ListedBlock], ttl_s: float, lease: str) -> None:
        """Commit blocks as ``overwrite`` does, and have a lease keep that very version.

        The hold comes between draft and commit, so no other writer can push the version out.
        If the agent refuses the version or the hold, the other still takes effect.
        If blocks are missing, both take effect, and ``ConversationUnavailableError`` says so.
        """
        for _ in range(_HOLD_TRIES):
            if self._try_held_commit(blocks, ttl_s, lease):
                return
        raise ConversationUnavailableError(
            f"the hold of conversation {self.name!r} was released or forked before each commit; "
            f"see `kvlane status`, and call again"
        )

    def _try_held_commit(self, blocks: Sequence[ListedBlock], ttl_s: float, lease: str) -> bool:
        """Return False if the committed version lacks the hold."""
        fields = {"draft": secrets.randbits(64), "overwrites": True}
        with self.tie.held():
            try:
                for piece in pieces_of(blocks):
                    self.write(blocks[piece], offset=piece.start, **fields)
            except CapacityError:
                self.hold(ttl_s, lease)
                raise
            try:
                held = self.hold(ttl_s, lease)
            finally:
                fields |= {"commit_id": commit_id_for(lease), "offset": len(blocks)}
                answer = self.write([], commits=True, needs_all=True, **fields)
                if lost_blocks := len(answer.missing):
                    answer = self.write([], commits=True, **fields)
        is_held = all(keeps_hold(answer.conversation, each, lease) for each in held)
        if is_held and lost_blocks:
            raise incomplete_hold(answer.conversation, lost_blocks)
        return is_held


def pieces_of(blocks: Sequence[ListedBlock]) -> Iterator[slice]:
    """Cut a list of blocks into those of single calls; an empty list is one piece."""
    most_tokens = max((block.size for block in blocks if block.tokens), default=1)
    size = max(1, min(MAX_WRITTEN_BLOCKS, MAX_WRITTEN_TOKENS // most_tokens))
    return (slice(at, min(at + size, len(blocks))) for at in range(0, len(blocks) or 1, size))
