"""The slow verbs of a session, which threads of their own make while the lane serves.

Linux looks for an unreachable peer's neighbour for a second, and pins each registered page.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import ExitStack

import numpy as np

from dpu_agent.cluster.protocol.limits import WANTS
from dpu_agent.data.cipher.offloaded import OFFLOAD_REQUESTS
from dpu_agent.data.remote.wants import WANT_BYTES
from dpu_agent.data.sparse_memory import SparseMemory
from dpu_agent.data.state import RESPONSE_BYTES, SEND_QUEUE_DEPTH
from kvlane.errors import CapacityError
from kvlane.limits import CREDIT_SLACK, MAX_CAPSULE_BYTES, MAX_KEYS_PER_CAPSULE
from kvlane.transport.verbs.enums import AccessFlags
from kvlane.transport.verbs.protocols import (
    CompletionQueue,
    Device,
    MemoryRegion,
    QpEndpoint,
    QpOptions,
)

_SLOTS_BYTES = 8 * MAX_KEYS_PER_CAPSULE


class SessionQueues:
    """A session's connected queue pair with its registered buffers. Nothing is posted yet."""

    def __init__(
        self,
        device: Device,
        cq: CompletionQueue,
        remote: QpEndpoint,
        queue_depth: int,
        *,
        protects: bool,
        carries_wants: bool,
        is_sparse: bool,
    ) -> None:
        count = queue_depth + CREDIT_SLACK
        options = QpOptions(
            max_send_wr=SEND_QUEUE_DEPTH + OFFLOAD_REQUESTS,
            max_recv_wr=count,
            protected=protects,
            peer_gid=remote.gid,
            serves_commands=True,
        )
        self._regions = ExitStack()
        self.qp = device.create_qp(cq, options)  # first, because it tells why a port is unusable
        try:
            self.qp.connect(remote)
            sizes = [count * each for each in (MAX_CAPSULE_BYTES, _SLOTS_BYTES, RESPONSE_BYTES)]
            self.sparse = SparseMemory(sum(sizes)) if is_sparse else None
            if self.sparse is None:
                parts = [
                    device.alloc(sizes[0]),
                    np.zeros(sizes[1], np.uint8),
                    device.alloc(sizes[2]),
                ]
            else:
                parts = np.split(self.sparse.array, np.cumsum(sizes[:-1]))
            self.capsule_memory, self.slot_memory, self.response_memory = parts
            self.capsules = self._keep(
                device.register(self.capsule_memory, AccessFlags.LOCAL_WRITE)
            )
            self.responses = self._keep(device.register(self.response_memory, AccessFlags(0)))
            if self.sparse is not None:
                self.sparse.forbid_huge_pages()
            self.wants: MemoryRegion | None = None
            if carries_wants:
                memory = device.alloc(WANTS * WANT_BYTES)
                self.wants = self._keep(device.register(memory, AccessFlags(0)))
        except BaseException:
            self.close()
            raise

    def _keep(self, region: MemoryRegion) -> MemoryRegion:
        self._regions.callback(region.close)
        return region

    def close(self) -> None:
        """Destroy the queue pair, and then deregister the memory that it uses."""
        with self._regions:
            self.qp.close()


class SetUpThreads:
    """One thread for each call, so that no peer waits behind an unreachable one. The limits of
    sessions bound their number."""

    def __init__(self) -> None:
        self._threads: set[threading.Thread] = set()

    def start[T](self, make: Callable[[], T]) -> Future[T]:
        """Begin a call, or raise ``CapacityError``."""
        future: Future[T] = Future()
        future.set_running_or_notify_cancel()

        def work() -> None:
            try:
                future.set_result(make())
            except Exception as error:
                future.set_exception(error)
            finally:
                self._threads.discard(thread)

        thread = threading.Thread(target=work, name="kvlane-set-up", daemon=True)
        self._threads.add(thread)
        try:
            thread.start()
        except RuntimeError as error:
            self._threads.discard(thread)
            raise CapacityError(
                "Linux refuses the agent a thread; raise its limit of tasks or memory"
            ) from error
        return future

    async def run[T](
        self, make: Callable[[], T], undo: Callable[[T], object] = lambda _: None
    ) -> T:
        """Return the result of ``make``. If the caller gives up, ``undo`` gets it instead."""
        future = self.start(make)
        try:
            return await asyncio.wrap_future(future)
        except asyncio.CancelledError:
            future.add_done_callback(lambda done: done.exception() or undo(done.result()))
            raise

    def join(self) -> None:
        """Wait for the calls under way."""
        for thread in self._threads.copy():
            thread.join()
