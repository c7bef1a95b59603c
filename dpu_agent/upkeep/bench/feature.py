"""A host's benchmark as a feature: it is kept out of the users' figures, and leaves no block.

The agent removes the blocks itself. A host may die, and its DELETEs would fill a cluster's journal.
"""

# The names of the service's methods are those of the generated base class.
# ruff: noqa: N802

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Iterable, Iterator
from contextlib import suppress

import grpc
import numpy as np

from dpu_agent.cache.cursor import PIECE_SLOTS, piece_at
from dpu_agent.cache.store import BlockStore
from dpu_agent.control.gate import caller_address
from dpu_agent.control.server import AddService
from dpu_agent.control.service import AgentService, Context, errors_as_status
from dpu_agent.core.feature import AgentParts, Feature
from dpu_agent.tenants.sources import source_of
from dpu_agent.tiers.movers.eviction import reserve_bytes
from kvlane.base.system.machine import machine_facts
from kvlane.base.system.processors import thread_times_ns
from kvlane.capsule import KeyArray
from kvlane.control.conversations import require_name
from kvlane.control.v1 import bench_pb2 as messages
from kvlane.control.v1 import bench_pb2_grpc
from kvlane.errors import CapacityError, ConfigError, StorageError
from kvlane.keys import key_names
from kvlane.limits import MAX_BENCH_S
from kvlane.transport.verbs.routes import link_mbit_per_s

_NAMESPACE = "kvlane-bench"


class Bench(Feature, bench_pb2_grpc.BenchServiceServicer):
    """bench.proto says what the service's methods do."""

    def __init__(self, parts: AgentParts) -> None:
        super().__init__(parts)
        self._namespace = ""
        """That of the open benchmark."""
        self._turn = asyncio.Lock()
        self._on_ssd: list[KeyArray] = []
        """The keys that its moves have written. A large tier is too slow to search each round."""

    def services(self) -> Iterable[AddService]:
        return [self._add_to]

    def _add_to(self, server: grpc.aio.Server, _agent: AgentService) -> str:
        bench_pb2_grpc.add_BenchServiceServicer_to_server(self, server)  # type: ignore[no-untyped-call]
        return str(messages.DESCRIPTOR.services_by_name["BenchService"].full_name)

    async def open(self) -> None:
        await self._remove_blocks()  # a crash has left them

    async def drain(self) -> None:
        await self._end()

    async def HoldBench(self, request: messages.HoldBenchRequest, context: Context) -> None:
        """This is a coroutine that writes, so that gRPC cancels it when the caller leaves."""
        async with errors_as_status(context):
            namespace = f"{request.tenant}/{_NAMESPACE}".removeprefix("/")
            require_name(namespace, "the tenant")
            async with self._turn:
                if self._namespace:
                    raise CapacityError("another benchmark runs; wait until that has ended")
                self._namespace = namespace
        self.parts.agent.reports.rows.leave_out(namespace)
        try:
            await context.write(await asyncio.to_thread(_described, namespace, caller_address()))
            await asyncio.sleep(MAX_BENCH_S)
        finally:
            await asyncio.shield(self._end())

    async def _end(self) -> None:
        async with self._turn:
            if namespace := self._namespace:
                await self.parts.agent.close_sessions(
                    "its benchmark has ended", lambda who: who.namespace == namespace
                )
                await self._remove_blocks()
                self.parts.agent.reports.rows.leave_out(None)
                self._note_fleeting([])
                self._namespace = ""

    async def _remove_blocks(self) -> None:
        if self._sources():
            with suppress(StorageError):  # the blocks are cache, and the tiers' fault shows
                await asyncio.to_thread(self._discard, searches_files=True)

    def _sources(self) -> list[int]:
        return self.parts.sources.numbers_of(lambda name: name.rpartition("/")[2] == _NAMESPACE)

    def _note_fleeting(self, sources: list[int]) -> None:
        """An idle SSD would take copies of the blocks, and wear for nothing."""
        for store in self.parts.blocks.stores:
            store.note_fleeting(sources)

    async def StepBench(
        self, request: messages.StepBenchRequest, context: Context
    ) -> messages.StepBenchResponse:
        async with errors_as_status(context), self._turn:
            if not self._namespace:
                raise ConfigError("no benchmark is open; run it again")
            self._note_fleeting(self._sources())
            if request.move == messages.BENCH_MOVE_AWAY:
                await asyncio.to_thread(self._discard, searches_files=False)
            elif request.move == messages.BENCH_MOVE_TO_SSD and self.parts.blocks.has_files:
                await self._move_to_ssd()
        blocks, lanes = self.parts.blocks, self.parts.agent.lanes.each
        work_ns = await asyncio.to_thread(thread_times_ns, os.getpid())
        work_ns |= {e.worker.thread_id: e.server.busy_ns for e in lanes if e.worker.thread_id}
        top, nbytes = blocks.store, request.block_bytes
        ssd = _room(blocks.stores[-1], blocks.spare_blocks * blocks.usual_bytes, nbytes)
        return messages.StepBenchResponse(
            memory=_room(top, top.free_bytes - reserve_bytes(top), nbytes),
            ssd=ssd if blocks.has_files else None,
            work_ns=work_ns,
        )

    async def _move_to_ssd(self) -> None:
        blocks = self.parts.blocks
        for keys in await asyncio.to_thread(list, self._own_keys(in_files=False)):
            self._on_ssd.append(unwritten := keys[~blocks.is_in_files(keys)])
            await blocks.keep(unwritten)
            for store in blocks.stores[:-1]:  # an eviction would count as the users' loss
                store.delete(keys)

    def _discard(self, *, searches_files: bool) -> None:
        on_ssd, self._on_ssd = self._on_ssd, []
        for keys in filter(len, (*on_ssd, *self._own_keys(in_files=searches_files))):
            self.parts.blocks.discard(key_names(keys))

    def _own_keys(self, *, in_files: bool) -> Iterator[KeyArray]:
        """Find the blocks in memory, and perhaps ``in_files``, by their slots' sources."""
        stores, sources = self.parts.blocks.stores, self._sources()
        has_unsearched = self.parts.blocks.has_files and not in_files
        for tier, store in enumerate(stores[:-1] if has_unsearched else stores):
            slots = np.flatnonzero(np.isin(store.arrays.sources[: len(store.used_table)], sources))
            for first in range(0, len(slots), PIECE_SLOTS):
                piece = piece_at(stores, tier, slots[first : first + PIECE_SLOTS])
                if len(keys := piece.keys[np.isin(source_of(piece.owners), sources)]):
                    yield keys


def _room(store: BlockStore, spare_bytes: int, block_bytes: int) -> messages.TierRoom:
    room = int(store.shape.rooms_of(np.array([max(block_bytes, 1)]))[0])
    return messages.TierRoom(
        capacity_blocks=min(store.shape.capacity_bytes // room, store.capacity_blocks),
        spare_blocks=min(max(spare_bytes, 0) // room, store.free_slots),
    )


def _described(namespace: str, caller: str) -> messages.HoldBenchResponse:
    return messages.HoldBenchResponse(
        namespace=namespace,
        machine=json.dumps(machine_facts()),
        link_mbit_per_s=link_mbit_per_s(caller) or 0,
    )
