"""Stand-ins for the compiled lanes and their RDMA: hosts' commands, and fetches between members."""

from __future__ import annotations

import asyncio
import zlib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from functools import partial
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike

from dpu_agent.base.supervisor import Loop
from dpu_agent.cache._store_kernels import Statuses
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.protocol.placement.homes import rows_of
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.core.feature import AgentParts
from dpu_agent.core.local_blocks import NOT_FOUND, OK, LocalBlocks, NewBlocks
from dpu_agent.core.replicas import MaySend
from dpu_agent.data._serve_kernels import ResumedCommand
from dpu_agent.data.remote.deferred import Defer, DeferredCommand
from dpu_agent.data.tiering._tier_kernels import UNWRITTEN
from dpu_agent.offload.pipelines import Pipeline
from dpu_agent.tiers.lower_tier import key_rows
from kvlane.capsule import KeyArray, KeyStatus, Opcode
from kvlane.cluster.v1.gossip_pb2 import Packet
from kvlane.errors import CodecError
from kvlane.keys import key_names
from tests.world.agents.loop import finish
from tests.world.agents.sockets import ConnectedLoop

BLOCK_BYTES = 4096
_RETRANSMIT_S = 0.25


async def read_blocks(own: LocalBlocks, keys: KeyArray) -> dict[bytes, bytes]:
    """Return the blocks that the tiers can read, as they rest."""
    found: dict[bytes, bytes] = {}
    async for rows, slots in own.pinned_pieces(keys):
        contents = (own.pinned_bytes(slot).tobytes() for slot in slots.tolist())
        found.update(zip(key_names(keys[rows]), contents, strict=True))
        own.unpin(slots)
    return found


async def put_blocks(
    own: LocalBlocks, blocks: Mapping[bytes, bytes], owner: int, is_wanted: Callable[[], bool]
) -> Statuses:
    """Publish the blocks that no tier has, and return the statuses of a STORE."""
    keys = key_rows(list(blocks))
    had = own.is_readable(keys)
    contents = [np.frombuffer(each, np.uint8) for each in blocks.values()]
    checksums = np.array([*map(zlib.crc32, blocks.values())], np.uint32)
    owners = np.full(len(keys), owner)
    await own.put(
        NewBlocks(keys, contents, checksums, owners, lambda rows: np.full(len(rows), is_wanted()))
    )
    statuses = np.where(own.is_readable(keys), OK, KeyStatus.NO_SPACE).astype(np.uint8)
    statuses[had] = KeyStatus.EXISTS
    return statuses


class SimulatedPath:
    """A ``DataPath``. As over RDMA, a block arrives only while its holder's send lasts."""

    def __init__(
        self, loop: ConnectedLoop, own: LocalBlocks, paths: dict[int, SimulatedPath], edge: Edge
    ) -> None:
        """``paths`` has those of all runs of all members, by boot number."""
        self._loop, self._own, self._paths, self._edge = loop, own, paths, edge
        paths[edge.node.mail.boot] = self
        self.defer: Defer
        self._may_send: MaySend | None = None
        self._sends: dict[asyncio.Future[None], None] = {}

    async def start(self, defer: Defer) -> None:
        """Keep ``defer`` for the hosts' lane."""
        self.defer = defer

    async def stop(self) -> None:
        """Do nothing."""

    async def fetch(self, holder: Rumor, owner: int, keys: bytes) -> Packet:
        """Have a holder store blocks here."""
        peer, rows = self._paths[holder.boot], rows_of(keys)
        sent: asyncio.Future[tuple[dict[bytes, bytes], asyncio.Future[None]]]
        sent = self._loop.create_future()
        await self._tell(peer, lambda: peer._edge.spawn(peer._send(self, rows, sent)))
        blocks, send = await sent
        try:
            stored = await put_blocks(
                self._own, blocks, owner, lambda: peer._loop.is_alive and not send.done()
            )
        finally:
            self._edge.spawn(self._tell(peer, partial(finish, send, None)))
        statuses = dict(zip(blocks, stored.tolist(), strict=True))
        found = [statuses.get(key, NOT_FOUND) for key in key_names(rows)]
        unmoved = found.count(KeyStatus.EXISTS)
        return Packet(
            found=bytes(OK if each == KeyStatus.EXISTS else each for each in found), unmoved=unmoved
        )

    async def _send(
        self,
        asker: SimulatedPath,
        keys: KeyArray,
        sent: asyncio.Future[tuple[dict[bytes, bytes], asyncio.Future[None]]],
    ) -> None:
        send: asyncio.Future[None] = self._loop.create_future()
        self._sends[send] = None
        send.add_done_callback(self._sends.pop)
        self._loop.call_later(self._edge.call_timeout_s, finish, send, None)
        withholds = self._edge.node.roster.me.member.withholds
        allowed = keys[self._may_send(keys)] if self._may_send else keys
        blocks = {} if withholds else await read_blocks(self._own, allowed)
        await self._tell(asker, partial(finish, sent, (blocks, send)))

    async def _tell(self, peer: SimulatedPath, call: Callable[[], object]) -> None:
        """Make a call on another member's loop, once the network lets it through."""
        ends = self._loop.host, peer._loop.host
        while self._loop.is_alive and peer._loop.is_alive:
            if self._loop.network.message(*ends, peer._loop.call_soon, call):
                return
            await asyncio.sleep(_RETRANSMIT_S)

    async def restrict_sends(self, may_send: MaySend | None) -> None:
        """Send only some blocks, or with None all."""
        self._may_send = may_send

    async def await_sends(self) -> None:
        """Wait for the sends that have begun."""
        for send in list(self._sends):
            await asyncio.shield(send)

    def end_sessions(self) -> None:
        """Break all sends off."""
        for send in self._sends:
            finish(send, None)

    def doubt(self, address: str) -> None:
        """Do nothing."""

    def loops(self) -> Mapping[str, Loop]:
        """Return none."""
        return {}

    def causes(self) -> dict[str, str]:
        """Return the troubles that the member has noted."""
        return self._edge.troubles.causes()

    def counts(self) -> Counter[str]:
        """Return none."""
        return Counter()


class Session(NamedTuple):
    """A host's namespace at one agent."""

    namespace: str
    owner: int
    pipeline: Pipeline


class SimulatedLane:
    """Takes the steps of ``command_states`` for the commands of hosts."""

    def __init__(self, parts: AgentParts, path: SimulatedPath) -> None:
        self._parts, self._own, self._path = parts, parts.blocks, path

    async def store(
        self, session: Session, blocks: Mapping[bytes, bytes], *, persistent: bool
    ) -> list[int]:
        """Return the status of each block."""
        keys, purge = key_rows(list(blocks)), self._parts.agent.purge
        if purge is not None and (self._own.exist(keys) == OK).any() and not await purge(keys):
            return [KeyStatus.ABORTED] * len(keys)
        frames = {key: _encoded(session.pipeline, key, block) for key, block in blocks.items()}
        statuses = await put_blocks(self._own, frames, session.owner, lambda: True)
        stored = np.flatnonzero(statuses != KeyStatus.NO_SPACE)
        if persistent and len(stored):
            written = np.where(statuses == OK, [*map(zlib.crc32, frames.values())], UNWRITTEN)
            kept = await self._ask_cluster(Opcode.STORE, keys[stored], session, written[stored])
            statuses[stored[kept != OK]] = KeyStatus.NOT_PERSISTENT
            statuses[stored[kept == KeyStatus.EXISTS]] = KeyStatus.EXISTS
        return list(statuses.tolist())

    async def retrieve(self, session: Session, names: Sequence[bytes]) -> list[bytes | None]:
        """Return each block, or None."""
        keys = key_rows(names)
        if not (is_here := self._own.exist(keys) == OK).all():
            await self._ask_cluster(Opcode.RETRIEVE, keys, session)
        found = await read_blocks(self._own, keys)
        if len(unread := keys[is_here & [key not in found for key in names]]):
            await self._ask_cluster(Opcode.RETRIEVE, unread, session)
            found |= await read_blocks(self._own, unread)
        return [
            await self._decoded(session, key, found[key]) if key in found else None for key in names
        ]

    async def exist(self, session: Session, names: Sequence[bytes]) -> list[int]:
        """Return the status of each key."""
        elsewhere = await self._ask_cluster(Opcode.EXIST, keys := key_rows(names), session)
        return list(np.where(self._own.exist(keys) == OK, OK, elsewhere).tolist())

    async def delete(self, session: Session, names: Sequence[bytes]) -> list[int]:
        """Return the status of each key."""
        return list((await self._ask_cluster(Opcode.DELETE, key_rows(names), session)).tolist())

    async def _decoded(self, session: Session, key: bytes, frame: bytes) -> bytes | None:
        if not session.pipeline.text:
            return frame
        out = np.empty(BLOCK_BYTES, np.uint8)
        try:
            return out[
                : session.pipeline.decode(key, np.frombuffer(frame, np.uint8), out)
            ].tobytes()
        except CodecError:
            await self._own.delete(rows_of(key))
            self._parts.offload.on_unreadable(rows_of(key))
            return None

    async def _ask_cluster(
        self, opcode: Opcode, keys: KeyArray, session: Session, checksums: ArrayLike = ()
    ) -> Statuses:
        answer: asyncio.Future[Statuses] = self._parts.loop.create_future()

        def execute(
            _command: DeferredCommand, statuses: Statuses, _holders: object
        ) -> Future[None]:
            if not answer.done():
                answer.set_result(statuses)
            (executed := Future[None]()).set_result(None)
            return executed

        facts = session.owner, ResumedCommand(0, 0, 0, 0), self._parts.environment.now_ns()
        self._path.defer(
            DeferredCommand(opcode, keys, *facts, False, BLOCK_BYTES, checksums), execute
        )
        return await answer


def _encoded(pipeline: Pipeline, key: bytes, block: bytes) -> bytes:
    if not pipeline.text:
        return block
    out = np.empty(pipeline.bound(len(block)), np.uint8)
    return out[: pipeline.encode(key, np.frombuffer(block, np.uint8), out)].tobytes()
