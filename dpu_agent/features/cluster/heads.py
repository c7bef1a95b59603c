"""The heads of conversations in etcd: the newest version's stamp, and the member that made it.

A key ends in the conversation's id, which is a hash. No name, token or block key goes to etcd.
"""

from __future__ import annotations

import asyncio
import itertools
from typing import Any, NamedTuple

import grpc

from dpu_agent.base.conditions import REMEDIES
from dpu_agent.config.cluster import ClusterConfig
from dpu_agent.features.cluster.etcd import TIMEOUT_S, log_in, open_channel
from dpu_agent.features.conversations.ledger import stamp_of
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.errors import ConversationUnavailableError

_FULL = "etcd has reached its quota"
_NO_SPACE = "database space exceeded"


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
    """A call tries each server once, and then raises ``ConversationUnavailableError``."""

    def __init__(self, config: ClusterConfig) -> None:
        self._config, self._addresses = config, itertools.cycle(config.etcd)
        self._open: tuple[Any, list[tuple[str, str]]] | None = None
        self._opening = asyncio.Lock()
        self.is_full = False
        """True from a write that etcd has refused for its quota, until it would take one."""

    def _key(self, conversation: bytes) -> bytes:
        return f"{self._config.etcd_key}/heads/{conversation.hex()}".encode()

    async def get(self, conversation: bytes) -> Head:
        """Read a head, linearizably."""
        from aetcd import rpc

        for each in (await self._call("Range", rpc.RangeRequest(key=self._key(conversation)))).kvs:
            stamp, _, member = each.value.decode(errors="replace").partition(" ")
            return Head(stamp.encode(), member, each.mod_revision)
        return Head()

    async def replace(self, conversation: bytes, former: Head, new: Head | None) -> bool:
        """Write a head, or delete it, unless it has changed since ``former`` was read."""
        from aetcd import rpc

        key = self._key(conversation)
        change = rpc.RequestOp(request_delete_range=rpc.DeleteRangeRequest(key=key))
        if new is not None:
            value = b"%s %s" % (new.stamp, new.member.encode())
            change = rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=value))
        same = rpc.Compare(key=key, target=rpc.Compare.MOD, mod_revision=former.revision)
        answer = await self._call("Txn", rpc.TxnRequest(compare=[same], success=[change]))
        # The first try may have succeeded without an answer.
        return bool(answer.succeeded or (new and (await self.get(conversation))[:2] == new[:2]))

    async def require_room(self) -> None:
        """Raise if etcd is still full. It then refuses even a put whose condition is false."""
        if self.is_full:
            await self.replace(b"", Head(revision=-1), Head(b"-"))
            self.is_full = False

    def causes(self) -> dict[str, str]:
        """Return the present conditions."""
        return {"etcd_full": f"{_FULL}, so no conversation commits"} if self.is_full else {}

    async def _call(self, method: str, request: Any) -> Any:
        from aetcd import rpc

        cause = ""
        for _ in range(len(self._config.etcd) + (self._open is not None)):
            opened = None
            try:
                channel, token = opened = await self._connect()
                call = getattr(rpc.KVStub(channel), method)
                return await call(request, timeout=TIMEOUT_S, metadata=token)
            except grpc.aio.AioRpcError as error:
                cause = str(error.details()).rpartition("last error: ")[2]
                if _NO_SPACE in cause:
                    self.is_full = True
                    raise ConversationUnavailableError(
                        f"{_FULL}, so nothing is committed; {REMEDIES['etcd_full']}"
                    ) from None
                if self._open is opened:  # its token may have expired too
                    self._open = None
        raise ConversationUnavailableError(
            f"etcd fails ({cause}), so nothing is committed; check etcd, and that "
            f"cluster.etcd_user may write below {self._config.etcd_key}/heads/"
        )

    async def _connect(self) -> tuple[Any, list[tuple[str, str]]]:
        async with self._opening:
            if self._open is None:
                channel, password = await open_channel(self._config, next(self._addresses))
                self._open = channel, await log_in(channel, self._config.etcd_user, password)
            return self._open
