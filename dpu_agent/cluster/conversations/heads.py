"""The heads of conversations in etcd: the newest version's stamp, and the member that made it.

A key ends in the conversation's id, which is a hash. No name, token or block key goes to etcd.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple
from urllib.parse import quote

from dpu_agent.base.conditions import REMEDIES
from dpu_agent.cluster.protocol.membership.roster import Roster
from dpu_agent.cluster.transport.etcd import Etcd, EtcdFullError
from dpu_agent.config.cluster import ClusterConfig
from dpu_agent.conversations.ancestry import stamp_of
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.errors import AgentUnreachableError, ConversationUnavailableError

_DROPPED = b"dropped-"
_FULL = "etcd has reached its quota"


class Head(NamedTuple):
    """One key of etcd; all fields are empty if it is absent."""

    stamp: bytes = b""
    member: str = ""
    revision: int = 0
    is_shared: bool = False
    """It lies under the key of earlier releases, which does not name the cluster."""

    @property
    def dropped_at(self) -> int:
        """The stamp of the drop that has left this head; 0 for the head of a version."""
        number = self.stamp.removeprefix(_DROPPED)
        return int(number) if self.stamp.startswith(_DROPPED) and number.isdigit() else 0


def tombstone(stamp: int, member: str) -> Head:
    """Return the head that tells of a drop."""
    return Head(_DROPPED + b"%d" % stamp, member)


def prefix_of(config: ClusterConfig) -> str:
    """Return the beginning of a cluster's keys in etcd."""
    return f"{config.etcd_key}/heads/" + (f"{quote(config.name, safe='')}/" if config.name else "")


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

    def __init__(self, config: ClusterConfig, etcd: Etcd, roster: Roster) -> None:
        self._config, self._etcd, self._roster = config, etcd, roster
        self.is_full = False
        """True from a write that etcd has refused for its quota, until it would take one."""

    def _key(self, conversation: bytes, *, is_shared: bool = False) -> bytes:
        prefix = f"{self._config.etcd_key}/heads/" if is_shared else prefix_of(self._config)
        return f"{prefix}{conversation.hex()}".encode()

    async def get(self, conversation: bytes) -> Head:
        """Read a head, linearizably. In a named cluster, an earlier release may have written it."""
        head = await self._read(conversation, is_shared=False)
        if head.revision or not self._config.name:
            return head
        shared = await self._read(conversation, is_shared=True)
        return shared if shared.member in self._roster.members else head

    async def _read(self, conversation: bytes, *, is_shared: bool) -> Head:
        with self._explained():
            revision, value = await self._etcd.get(self._key(conversation, is_shared=is_shared))
        stamp, _, member = value.decode(errors="replace").partition(" ")
        return Head(stamp.encode(), member, revision, is_shared)

    async def replace(self, conversation: bytes, former: Head, new: Head | None) -> bool:
        """Write a head, or delete it, unless it has changed since ``former`` was read."""
        value = None if new is None else b"%s %s" % (new.stamp, new.member.encode())
        key = self._key(conversation, is_shared=former.is_shared)
        with self._explained():
            if value is None or not former.is_shared:
                return await self._etcd.replace(key, former.revision, value)
            return await self._etcd.move(key, former.revision, self._key(conversation), value)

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
            raise ConversationUnavailableError.because(
                _FULL, effect="nothing is committed", remedy=REMEDIES["etcd_full"]
            ) from None
        except AgentUnreachableError as error:
            raise ConversationUnavailableError.because(
                f"etcd fails ({error})",
                effect="nothing is committed",
                remedy="check etcd, and that cluster.etcd_user may write below "
                f"{self._config.etcd_key}/heads/",
            ) from None
