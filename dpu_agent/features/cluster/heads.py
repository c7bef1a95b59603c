"""The heads of conversations in etcd: the newest version's stamp, and the member that made it.

A key ends in the conversation's id, which is a hash. No name, token or block key goes to etcd.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from dpu_agent.base.conditions import REMEDIES
from dpu_agent.config.cluster import ClusterConfig
from dpu_agent.features.cluster.etcd import Etcd, EtcdFullError
from dpu_agent.features.conversations.ledger import stamp_of
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.errors import AgentUnreachableError, ConversationUnavailableError

_FULL = "etcd has reached its quota"


class Head(NamedTuple):
    """One key of etcd; all fields are empty if it is absent."""

    stamp: bytes = b""
    member: str = ""
    revision: int = 0


def head_text(stamp: bytes) -> bytes:
    """Return a version's stamp as etcd has it."""
    return stamp.hex().encode()


def heads_of(record: ConversationRecord) -> set[bytes]:
    """Return the stamps that stand for a record's newest version in etcd."""
    return {head_text(stamp_of(record)), *record.heads} - {b""}


def has_seen(record: ConversationRecord, head: bytes) -> bool:
    """Return whether a head names a record's newest version, or one that it knows as older."""
    stamps = [*record.arrivals, *(each.stamp for each in record.facts.versions)]
    return bool(head) and (head in record.heads or head in map(head_text, stamps))


class Heads:
    """A call that etcd fails raises ``ConversationUnavailableError``."""

    def __init__(self, config: ClusterConfig, etcd: Etcd) -> None:
        self._config, self._etcd = config, etcd
        self.is_full = False
        """True from a write that etcd has refused for its quota, until it would take one."""

    def _key(self, conversation: bytes) -> bytes:
        return f"{self._config.etcd_key}/heads/{conversation.hex()}".encode()

    async def get(self, conversation: bytes) -> Head:
        """Read a head, linearizably."""
        with self._explained():
            revision, value = await self._etcd.get(self._key(conversation))
        stamp, _, member = value.decode(errors="replace").partition(" ")
        return Head(stamp.encode(), member, revision)

    async def replace(self, conversation: bytes, former: Head, new: Head | None) -> bool:
        """Write a head, or delete it, unless it has changed since ``former`` was read."""
        value = None if new is None else b"%s %s" % (new.stamp, new.member.encode())
        with self._explained():
            return await self._etcd.replace(self._key(conversation), former.revision, value)

    async def require_room(self) -> None:
        """Raise if etcd is still full. It then refuses even a put whose condition is false."""
        if self.is_full:
            await self.replace(b"", Head(revision=-1), Head(b"-"))
            self.is_full = False

    def causes(self) -> dict[str, str]:
        """Return the present conditions."""
        return {"etcd_full": f"{_FULL}, so no conversation commits"} if self.is_full else {}

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except EtcdFullError:
            self.is_full = True
            raise ConversationUnavailableError(
                f"{_FULL}, so nothing is committed; {REMEDIES['etcd_full']}"
            ) from None
        except AgentUnreachableError as error:
            raise ConversationUnavailableError(
                f"etcd fails ({error}), so nothing is committed; check etcd, and that "
                f"cluster.etcd_user may write below {self._config.etcd_key}/heads/"
            ) from None
