"""Claims, by which one conditional NVMe Store of a key runs at a time.

In etcd, a claim is a key with the stamp at which it ends. Its holder deletes it, and a member that
finds one beyond its end takes it over. The key has a hash, and nothing of the value.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from hashlib import blake2b

from dpu_agent.cluster.protocol.limits import CLAIM_NS
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.cluster.transport.etcd import Etcd
from dpu_agent.conversations.members import Members
from kvlane.control.conversations import ID_BYTES
from kvlane.errors import AgentUnreachableError

_LONGEST_PAUSE_S = 0.02


@asynccontextmanager
async def claim_among_members(members: Members, name: bytes) -> AsyncIterator[bool]:
    """Claim a key without etcd, and give whether all members have agreed.

    The claim is the lock that keeps two members from creating one conversation, for an id that no
    conversation has.
    """
    claimed = blake2b(name, digest_size=ID_BYTES, person=b"nvme claim").digest()
    async with members.alone_with(claimed, takes=False) as found:
        yield not found.unheard


class Claims:
    """A call that etcd fails raises ``AgentUnreachableError``."""

    def __init__(self, prefix: str, etcd: Etcd, edge: Edge) -> None:
        self._prefix, self._etcd, self._edge = prefix, etcd, edge

    @asynccontextmanager
    async def on(self, name: bytes) -> AsyncIterator[int]:
        """Claim a key, and give the stamp until which that holds."""
        key = f"{self._prefix}claims/{blake2b(name, digest_size=16).hexdigest()}".encode()
        try:
            until, value = await self._claim(key)
        except AgentUnreachableError as error:
            self._edge.warn("a conditional NVMe Store is refused: %s", error)
            raise
        try:
            yield until
        finally:
            with suppress(AgentUnreachableError):  # it ends by itself
                revision, found = await self._etcd.get(key)
                if found == value:
                    await self._etcd.replace(key, revision, None)

    async def _claim(self, key: bytes) -> tuple[int, bytes]:
        edge, clock = self._edge, self._edge.node.clock
        end_s = edge.now_s() + edge.call_timeout_s
        while edge.now_s() < end_s:
            revision, value = await self._etcd.get(key)
            their_end = value.partition(b" ")[0]
            if not their_end.isdigit() or int(their_end) < clock.read():
                until = clock.new_stamp() + CLAIM_NS
                value = b"%d %s" % (until, edge.node.mail.address.encode())
                if await self._etcd.replace(key, revision, value):
                    return until, value
            await asyncio.sleep(_LONGEST_PAUSE_S * edge.random.random())
        raise AgentUnreachableError("another one has claimed its key in etcd; store again")
