"""All lanes of an agent: their start and stop, and the requests that go to each of them."""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import zip_longest
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.config import SessionsConfig
from dpu_agent.core.lane import Lane, read_counters
from dpu_agent.data.blocks import Blocks
from dpu_agent.data.fairness.lane_terms import OnReport
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.data.pool import PayloadPool
from dpu_agent.data.sampling.key_ring import KeyRing
from dpu_agent.data.server import queue_entries
from dpu_agent.data.worker import WorkerDeadError
from dpu_agent.offload.opening import Offload
from dpu_agent.telemetry.metrics.figures import DataFigures
from dpu_agent.tiers.lower_tiers import LowerTiers
from kvlane.transport.verbs.backends import transport_of_device
from kvlane.transport.verbs.health import WatchedDevice
from kvlane.transport.verbs.protocols import BoundedDevice, Device
from kvlane.transport.verbs.transports import RDMA


@dataclass(frozen=True, slots=True)
class LaneParts:
    """The parts of the agent that every lane gets. Both callbacks come from a lane's thread."""

    boot_id: bytes
    limits: SessionsConfig
    lower: LowerTiers | None
    offload: Offload
    fairness: Fairness | None
    on_report: OnReport
    on_failure: Callable[[int, str], None]
    on_death: Callable[[BaseException], None]


def _place_of(blocks: Blocks) -> tuple[str, str]:
    """Return a device's transport, and its port if it is on an RDMA card."""
    device = blocks.pool.device
    port = device.port_name if isinstance(device, WatchedDevice) else ""
    return transport_of_device(device), port


def _most_sessions(limits: SessionsConfig, blocks: Blocks, lanes: int) -> int:
    """Return the size of a lane's table of flows, if its port has so many lanes."""
    # A new session takes the emptiest lane of a port, so none exceeds its share.
    most, device = math.ceil(limits.most_sessions() / lanes), blocks.pool.device
    if isinstance(device, BoundedDevice) and not limits.max_sessions:
        fitting = device.max_completions // queue_entries(1, limits.max_queue_depth)
        return max(1, min(most, fitting))
    return most


class Lanes:
    """Starts and stops the lanes together with the lower tiers, which serve them."""

    def __init__(self, ports: Sequence[Blocks], parts: LaneParts, spin_us: int) -> None:
        """Make one lane for each of ``ports``, which runs from its first session on. A failure
        leaves nothing running."""
        self._parts = parts
        self.each: list[Lane] = []
        if parts.lower is not None:
            parts.lower.start(parts.on_death)
        try:
            rivals = Counter(map(_place_of, ports))
            for blocks in ports:
                most = _most_sessions(parts.limits, blocks, rivals[_place_of(blocks)])
                lane = self._start(blocks, spin_us, most)
                lane.server.has_sparse_buffers = _place_of(blocks)[0] != RDMA
        except BaseException:
            for lane in self.each:
                lane.stop()
            if parts.lower is not None:
                parts.lower.close()
            raise

    def _start(self, blocks: Blocks, spin_us: int, most_sessions: int) -> Lane:
        parts = self._parts
        lane = Lane(
            blocks,
            replace(parts.limits, max_sessions=most_sessions),
            boot_id=parts.boot_id,
            spin_ns=spin_us * 1_000,
            on_failure=parts.on_failure,
            on_death=parts.on_death,
            tier=parts.lower.new_lane() if parts.lower else None,
        )
        self.each.append(lane)
        lane.add_offload(parts.offload)
        if parts.fairness is not None:
            lane.add_fairness(parts.fairness)
        lane.server.report_to(parts.on_report)
        return lane

    def add(self, device: Device, blocks: Blocks) -> Lane:
        """Start a lane for NVMe, which does not spin and may take all sessions."""
        pool = PayloadPool(device, blocks.pool.arena)
        lane = self._start(replace(blocks, pool=pool), 0, self._parts.limits.most_sessions())
        lane.server.spare_stores()
        lane.worker.start()  # it accepts its own connections
        return lane

    async def stop(self, *, writes_out: Callable[[], bool]) -> None:
        """Stop the lanes, write memory to the SSDs if ``writes_out()``, and close the tiers."""
        for lane in self.each:
            await asyncio.to_thread(lane.stop)
        if (lower := self._parts.lower) is not None:
            if writes_out():
                await asyncio.to_thread(lower.write_out)
            await asyncio.to_thread(lower.close)

    async def run_in_each(self, function: Callable[[Lane], object]) -> None:
        """Run a function in the thread of each lane, one after the other."""
        for lane in self.each:
            await lane.run(partial(function, lane))

    async def trace_to(self, take_marks: Callable[[Any], None]) -> None:
        """Have all lanes pass the marks of traced commands to ``take_marks``."""
        await self.run_in_each(lambda lane: lane.server.trace_to(take_marks))

    @property
    def samples(self) -> list[KeyRing]:
        """Each lane's ring of sampled keys."""
        return [lane.server.sample for lane in self.each]

    def record_into(self, rings: Sequence[KeyRing]) -> asyncio.Future[Any]:
        """Have each lane write its lookups into one of the rings; without rings they stop."""
        changes = []
        for lane, ring in zip_longest(self.each, rings):
            with suppress(WorkerDeadError):
                changes.append(lane.worker.call(partial(lane.server.record_into, ring)))
        return asyncio.gather(*map(asyncio.wrap_future, changes), return_exceptions=True)

    def tenant_counts(self) -> NDArray[np.int64]:
        """Return the sums of the lanes' counters, a row for each tenant. Any thread may call."""
        sums: NDArray[np.int64] = np.sum([lane.server.counts.tenants for lane in self.each], axis=0)
        return sums

    async def executed(self) -> Counter[str]:
        """Return the number of commands by opcode."""
        commands: Counter[str] = Counter()
        await self.run_in_each(lambda lane: commands.update(lane.server.executed))
        return commands

    def offload_counts(self) -> Counter[str]:
        """Return the sums of the agent's and all lanes' counters of offload."""
        copies = (lane.offload.counts for lane in self.each if lane.offload)
        return sum(copies, Counter(dict(self._parts.offload.counts)))

    async def nic_counters(self) -> Counter[str]:
        """Return the sums of all ports' counters."""
        counters: Counter[str] = Counter()
        for lane in self._one_for_each_port():
            counters.update(await read_counters(lane.device, lane.worker))
        return counters

    def figures(self) -> DataFigures:
        """Return the sums of all lanes' counters. This blocks its thread."""
        commands: Counter[str] = Counter()
        nic_counters: Counter[str] = Counter()
        for lane in self.each:
            commands.update(lane.server.executed)
        for lane in self._one_for_each_port():
            nic_counters.update(lane.nic_counters())
        return DataFigures(
            commands=commands,
            latencies=np.sum([lane.server.counts.latencies for lane in self.each], axis=0),
            tenants=self.tenant_counts(),
            in_flight=sum(lane.server.in_flight for lane in self.each),
            unread=sum(lane.server.unread for lane in self.each),
            nic_counters=nic_counters,
            busy_ns=[lane.server.busy_ns for lane in self.each],
        )

    def _one_for_each_port(self) -> list[Lane]:
        """Return one lane for each RDMA port, since its lanes all read the same counters."""
        by_port = {
            lane.device.port_name if isinstance(lane.device, WatchedDevice) else lane: lane
            for lane in self.each
        }
        return list(by_port.values())
