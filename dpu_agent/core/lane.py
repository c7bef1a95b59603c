"""A lane: one port of the NIC, and the worker thread that serves its sessions.

Each lane has its own queue pairs and completion queue. Lanes share the blocks, and those of one
RDMA port also their registration.
"""

from __future__ import annotations

import asyncio
import logging
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial

from dpu_agent.base.interface import RemoteRegion
from dpu_agent.cache.store import Statuses
from dpu_agent.config import SessionsConfig
from dpu_agent.data.blocks import Blocks
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.data.remote.deferred import Defer, DeferredCommand, Holders
from dpu_agent.data.remote.wants import WantBoard
from dpu_agent.data.server import CapsuleServer
from dpu_agent.data.set_up import SessionQueues, SetUpThreads
from dpu_agent.data.tiering.awaited import AwaitedBlocks
from dpu_agent.data.worker import DataWorker, WorkerDeadError
from dpu_agent.offload.opening import Offload
from dpu_agent.offload.server import OffloadServer
from dpu_agent.tiers.lane_tier import LaneTier
from kvlane.capsule import KeyArray
from kvlane.limits import PROBE_BYTES
from kvlane.transport.verbs.backends import transport_of_device
from kvlane.transport.verbs.enums import AccessFlags
from kvlane.transport.verbs.health import WatchedDevice
from kvlane.transport.verbs.protocols import Device, MemoryRegion, QpEndpoint
from kvlane.transport.verbs.transports import UDP

_log = logging.getLogger(__name__)


async def read_counters(device: Device, worker: DataWorker) -> dict[str, int]:
    """Read a port's counters: from sysfs in a thread, and a software NIC's in its worker."""
    if isinstance(device, WatchedDevice):
        return await asyncio.to_thread(device.counters)
    return await asyncio.wrap_future(worker.call(device.counters))


class Lane:
    """A capsule server with its worker thread."""

    def __init__(
        self,
        blocks: Blocks,
        limits: SessionsConfig,
        *,
        boot_id: bytes,
        spin_ns: int,
        on_failure: Callable[[int, str], None],
        on_death: Callable[[BaseException], None],
        tier: LaneTier | None = None,
    ) -> None:
        """Both callbacks come from the lane's thread; see ``CapsuleServer`` and ``DataWorker``.
        That thread starts at the first ``connect``, unless its device is an emulated NIC."""
        self.device = blocks.pool.device
        self.transport = transport_of_device(self.device)
        self._probed: list[MemoryRegion] = []
        self._probing = threading.Lock()
        self.set_up = SetUpThreads()
        self.sessions = 0
        """The number of sessions on this lane; the agent updates it."""
        self.most_flows = limits.max_sessions
        self._pool = blocks.pool
        self._died = False
        self._on_death = on_death
        self.server = CapsuleServer(
            self.device,
            blocks,
            boot_id=boot_id,
            max_sessions=limits.max_sessions,
            max_queue_depth=limits.max_queue_depth,
            on_failure=on_failure,
            lower=tier,
        )
        self.worker = DataWorker(self.server, spin_ns=spin_ns, on_death=self._note_death)
        self._blocks, self._tier = blocks, tier
        self.offload: OffloadServer | None = None
        self._fairness: Fairness | None = None
        if tier is not None:
            tier.attach(self.server, self.worker)
        # Only its lane drives an emulated NIC, which must answer its network and switch.
        if self.transport == UDP:
            self.worker.start()

    async def run[T](self, function: Callable[[], T]) -> T:
        """Run a function in the lane's thread, and return its result."""
        return await asyncio.wrap_future(self.worker.call(function))

    async def connect(
        self, remote: QpEndpoint, queue_depth: int, *, protects: bool, carries_wants: bool = False
    ) -> SessionQueues:
        """Connect a session's queues beside the lane; ``open`` or their ``close`` must follow."""
        self.worker.start()
        connect = partial(
            self.server.connect, remote, queue_depth, protects=protects, carries_wants=carries_wants
        )
        return await self.set_up.run(connect, SessionQueues.close)

    async def open[T](self, session_id: int, queues: SessionQueues, adopt: Callable[[], T]) -> T:
        """Run the function that opens a session over ``queues``; a failure leaves nothing."""
        try:
            return await self.run(adopt)
        except BaseException:
            with suppress(WorkerDeadError):  # after a cancellation, ``adopt`` may still run first
                self.worker.call(partial(self.server.close, session_id))
                self.worker.call(queues.close)
            raise

    def probe_regions(self) -> list[RemoteRegion]:
        """Return the regions with which hosts test their path; called in a set-up thread.

        Nobody can read the first or write the second, so they carry nothing between tenants.
        """
        with self._probing:
            if not self._probed:
                memory = self.device.alloc(2 * PROBE_BYTES)
                written = AccessFlags.LOCAL_WRITE | AccessFlags.REMOTE_WRITE
                self._probed = [
                    self.device.register(memory[:PROBE_BYTES], written),
                    self.device.register(memory[PROBE_BYTES:], AccessFlags.REMOTE_READ),
                ]
        return [RemoteRegion(each.addr, each.length, each.rkey) for each in self._probed]

    def add_offload(self, offload: Offload) -> None:
        """Give the lane an offload server, before its first session."""
        self.offload = offload.new_server(self._blocks, self._tier, self._call_or_die)
        self.offload.charge, self.offload.wake_fd = self._charge_offload, self.worker.wake_fd
        self.server.offload_to(self.offload)

    def add_fairness(self, fairness: Fairness) -> None:
        """Give the lane the agent's turns and quotas, before its first session."""
        self._fairness = fairness
        self.server.share_by(fairness)

    def _charge_offload(self, tenant: str, spent_ns: int) -> None:
        if self._fairness is not None:
            self._fairness.charge_offload(tenant, spent_ns)

    def _call_or_die(self, function: Callable[[], None]) -> None:
        """Run a function in the worker; its exception ends the agent, as one of the loop does."""

        def check(future: Future[None]) -> None:
            if (error := future.exception()) is not None:
                _log.critical("the offload server has failed", exc_info=error)
                self._on_death(error)

        self.worker.call(function).add_done_callback(check)

    def defer_to(self, defer: Defer, board: WantBoard) -> None:
        """Pass the commands that need a cluster to ``defer``; called in the lane's thread."""
        self.server.defer_to(lambda command: defer(command, self._execute))
        self.server.join(board, self.worker.wake_fd)

    def purge_by(self, purge: Callable[[KeyArray], Future[bool]]) -> None:
        """Let a STORE of a known key wait for ``purge``, and abort it unless that gives True."""

        def resume(awaited: AwaitedBlocks, purged: Future[bool]) -> None:
            if not purged.cancelled():
                succeeded, now = purged.result(), time.monotonic_ns()
                with suppress(WorkerDeadError):
                    self._call_or_die(lambda: self.server.resume(awaited, now, succeeded=succeeded))

        self.server.purge_by(
            lambda awaited: purge(awaited.keys).add_done_callback(partial(resume, awaited))
        )

    def _execute(
        self, command: DeferredCommand, elsewhere: Statuses, holders: Holders | None
    ) -> Future[None]:
        return self.worker.call(
            lambda: self.server.execute(command, elsewhere, time.monotonic_ns(), holders)
        )

    def _note_death(self, error: BaseException) -> None:
        self._died = True
        self._on_death(error)

    def nic_counters(self) -> dict[str, int]:
        """Like ``read_counters``, for a thread. A stopped software NIC has none."""
        if isinstance(self.device, WatchedDevice):
            return self.device.counters()
        try:
            return self.worker.call(self.device.counters).result()
        except WorkerDeadError:
            return {}

    def stop(self) -> None:
        """Stop the worker, then close its sessions; the device is not used afterwards."""
        self.worker.stop()
        self.set_up.join()
        if not self._died:
            # The completion queue can close only after the worker has stopped polling it.
            self.server.close_all()
        if self.offload is not None:
            self.offload.close()
        if self._tier is not None:
            self._tier.close()
        for region in self._probed:
            region.close()
        self._pool.close()
