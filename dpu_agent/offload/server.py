"""One lane's offload server: it passes batches of items through the agent's workspaces.

A batch is read, computed and written in turn, and several batches overlap. Only the lane's thread
posts requests, so nothing reaches a host after its queue pair is closed.
"""

from __future__ import annotations

import itertools
import logging
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import numpy as np

from dpu_agent.data.cipher.offloaded import SPARE_WORKSPACES, OffloadedCommand
from dpu_agent.data.worker import WorkerDeadError
from dpu_agent.offload.apply_work import ApplyWork
from dpu_agent.offload.batches import NOTHING, Move, OffloadBatch, item_batches
from dpu_agent.offload.cipher_threads import CipherThreads, has_kernels, word_of
from dpu_agent.offload.lane_pools import LanePools, OpenPool
from dpu_agent.offload.pipelines import Pipeline
from dpu_agent.offload.work import JobWork, Means, RetrieveWork, StoreWork, Work
from kvlane.base.system.processors import keep_apart
from kvlane.capsule import Opcode
from kvlane.errors import KvlaneError
from kvlane.kernels.native.records import NULL
from kvlane.transport.verbs.enums import WrOpcode
from kvlane.transport.verbs.protocols import Device
from kvlane.transport.verbs.records import SEND_WR

_WORK_OF: dict[int, type[Work]] = {
    Opcode.OFFLOAD: JobWork,
    Opcode.STORE: StoreWork,
    Opcode.RETRIEVE: RetrieveWork,
}
_log = logging.getLogger(__name__)


class _Workspace:
    """The place of one running batch. It has borrowed memory only while it has a batch."""

    def __init__(self, number: int) -> None:
        self.number, self.memory, self.addr, self.lkey = number, NOTHING, 0, 0
        self.batch: OffloadBatch | None = None
        self.after_transfer: Callable[[_Workspace, OffloadBatch], None] | None = None
        self._give_back: Callable[[], None] = lambda: None

    def borrow(self, pool: OpenPool, batch: OffloadBatch) -> bool:
        """Take a batch with memory for it; return False if the request has to wait."""
        offset = pool.borrower.borrow(batch.nbytes)
        if offset is None:
            return False
        self.batch = batch
        self.memory = pool.borrower.pool.memory[offset : offset + batch.nbytes]
        self.addr = pool.region.addr + offset
        self.lkey = pool.region.lkey
        self._give_back = partial(pool.borrower.give_back, offset, batch.nbytes)
        return True

    def free(self) -> None:
        """Give the memory back, which neither a thread nor the NIC uses any more."""
        self.batch = self.after_transfer = None
        self.memory = NOTHING
        self._give_back()


class OffloadServer:
    """Implements ``Offloader``. Tenants take turns, one batch each, and so do their sessions."""

    def __init__(
        self,
        device: Device,
        means: Means,
        threads: int,
        in_lane: Callable[[Callable[[], None]], object],
        lane_number: int,
    ) -> None:
        self._means, self._in_lane = means, in_lane
        on_grant = partial(self._call_in_lane, self._start_waiting)
        self._pools = LanePools(device, means.pools, on_grant)
        # Not one of the computing threads: cipher threads would inherit its few processors.
        self._equipping = ThreadPoolExecutor(1, "kvlane-offload-set-up")
        self._thread_count = threads
        self._ciphers: CipherThreads | None = None
        self.wake_fd = -1
        """The eventfd that wakes the lane. Without one, it gets no cipher threads."""
        self.pipelines: dict[int, Pipeline] = {}
        """Each open session's pipeline."""
        self.charge: Callable[[str, int], None] = lambda _tenant, _spent_ns: None
        """Is told the tenant and the duration of each batch, by the thread that computed it."""
        self._waiting: dict[int, deque[OffloadBatch]] = {}
        self._workspaces = [_Workspace(number) for number in range(threads + SPARE_WORKSPACES)]
        # Threads start on demand, so each lane's first thread gets another share of processors.
        numbers = itertools.count(lane_number)
        self._threads = ThreadPoolExecutor(
            threads, "kvlane-offload", lambda: keep_apart(next(numbers) % threads, threads)
        )
        self._closing = threading.Event()

    @property
    def counts(self) -> Counter[str]:
        """The counters, with those of the cipher threads. Any thread may ask."""
        counts = Counter(dict(self._means.counts))
        if self._ciphers is not None:
            counts.update(self._ciphers.counts())
        return counts

    def take(self, command: OffloadedCommand) -> None:
        """Cut a command into batches, and start as many as there are free workspaces."""
        kind = ApplyWork if command.step else _WORK_OF[command.opcode]
        work = kind(command, self.pipelines[command.session_id], self._means)
        batches = item_batches(work)
        starts_ciphers = self._ciphers is None and self._suits_ciphers(work) and has_kernels()
        if starts_ciphers or any(batch.is_long not in self._pools.opened for batch in batches):
            self._equipping.submit(self._equip, work, batches, starts_ciphers=starts_ciphers)
        else:
            self._queue(work, batches)

    def _suits_ciphers(self, work: Work) -> bool:
        return work.suits_threads and not self._means.accelerators.model_rates and self.wake_fd >= 0

    def _equip(self, work: Work, batches: list[OffloadBatch], *, starts_ciphers: bool) -> None:
        """Do the slow things that a command is the first to need, outside the lane's thread."""
        try:
            for batch in batches:
                self._pools.open(is_long=batch.is_long)
            if starts_ciphers and self._ciphers is None:
                self._pools.open(is_long=False)
                lkey = self._pools.opened[False].region.lkey
                parts = lkey, self._means, self._thread_count, self.wake_fd
                self._ciphers = CipherThreads(*parts)
        except (MemoryError, OSError, KvlaneError) as error:
            _log.error("no memory for offload (%s); raise the memory or memlock limit", error)
        except Exception:  # the host must get a response
            _log.exception("offload cannot be set up")
        self._call_in_lane(partial(self._queue, work, batches))

    def _queue(self, work: Work, batches: list[OffloadBatch]) -> None:
        """Let a command's batches wait, and leave its session's later ones to cipher threads."""
        session_id = work.command.session_id
        if session_id not in self.pipelines:
            return
        if self._ciphers is not None and self._suits_ciphers(work):
            pipeline, keyring, recipe = work.pipeline, NULL, 0
            if pipeline.suits_threads:  # a job may suit them although its session's blocks do not
                keyring = pipeline.cipher.keyring.address if pipeline.cipher else NULL
                recipe = word_of(pipeline.recipe)
            work.command.use_ciphers(self._ciphers.address, keyring, recipe)
        for batch in batches:
            if batch.is_long in self._pools.opened:
                work.open_batches += 1
                self._waiting.setdefault(session_id, deque()).append(batch)
            else:
                batch.abort()
        if work.open_batches:
            self._start_waiting()
        else:
            self._finish(work)

    def note_transfers(self, workspaces: int) -> None:
        """Go on with the workspaces whose requests have completed."""
        for space in self._workspaces:
            if workspaces >> space.number & 1 and space.batch and space.after_transfer:
                step, space.after_transfer = space.after_transfer, None
                step(space, space.batch)
        self._start_waiting()

    def end_session(self, session_id: int) -> None:
        """Cancel a session's batches. A workspace that a thread uses is freed when it returns."""
        self.pipelines.pop(session_id, None)
        self._waiting.pop(session_id, None)
        for pool in self._pools.opened.values():
            if pool.waiting_session == session_id:
                pool.waiting_session = None
                pool.borrower.withdraw()
        for space in self._workspaces:
            if space.batch and space.batch.work.command.session_id == session_id:
                space.batch.work.is_cancelled = True
                if space.after_transfer:
                    space.free()
        self._start_waiting()

    def close(self) -> None:
        """End the threads and leave the pools; the lane's worker has stopped."""
        self._closing.set()
        self._equipping.shutdown(cancel_futures=True)
        self._threads.shutdown(cancel_futures=True)
        if self._ciphers is not None:
            self._ciphers.close()
        self._pools.close()

    def _start_waiting(self) -> None:
        for space in self._workspaces:
            if space.batch is None and not any(map(partial(self._start, space), [*self._waiting])):
                return

    def _start(self, space: _Workspace, session_id: int) -> bool:
        """Start a session's next batch; return False if it has to wait for memory."""
        batch = self._waiting[session_id][0]
        pool = self._pools.opened[batch.is_long]
        if pool.waiting_session not in (None, session_id):
            return False  # another request would lose the lane's place in the pool's queue
        if not space.borrow(pool, batch):
            pool.waiting_session = session_id
            return False
        pool.waiting_session = None
        queue = self._waiting.pop(session_id)
        queue.popleft()
        if queue:
            self._waiting[session_id] = queue
        self._send_to_back(batch.work.command.tenant)
        self._transfer(space, batch, WrOpcode.RDMA_READ, batch.reads(), self._submit)
        return True

    def _send_to_back(self, tenant: str) -> None:
        for session_id, queue in list(self._waiting.items()):
            if queue[0].work.command.tenant == tenant:
                self._waiting[session_id] = self._waiting.pop(session_id)

    def _submit(self, space: _Workspace, batch: OffloadBatch) -> None:
        self._threads.submit(self._compute, space, batch)

    def _compute(self, space: _Workspace, batch: OffloadBatch) -> None:
        work, begun_s = batch.work, time.monotonic()
        nbytes = 0 if work.is_cancelled else batch.compute(space.memory)
        if (wait_s := self._means.accelerators.occupy(work.ways, nbytes, begun_s)) > 0:
            self._closing.wait(wait_s)
        self.charge(work.command.tenant, int((time.monotonic() - begun_s) * 1e9))
        self._call_in_lane(partial(self._write, space, batch))

    def _write(self, space: _Workspace, batch: OffloadBatch) -> None:
        if batch.work.is_cancelled:
            space.free()
        else:
            writes = batch.conclude(space.memory)
            self._transfer(space, batch, WrOpcode.RDMA_WRITE, writes, self._end)
        self._start_waiting()

    def _end(self, space: _Workspace, batch: OffloadBatch) -> None:
        space.free()
        batch.work.open_batches -= 1
        if not batch.work.open_batches:
            self._finish(batch.work)

    def _finish(self, work: Work) -> None:
        command, slots = work.command, self._means.slots
        unreadable = [at for at in work.unreadable if slots.is_published(command.slots[at])]
        work.unreadable = []
        if unreadable:
            again = partial(self._call_in_lane, partial(self._finish, work))
            slots.delete(command.keys[unreadable], again)
        elif command.session_id in self.pipelines:
            command.finish()

    def _call_in_lane(self, function: Callable[[], None]) -> None:
        with suppress(WorkerDeadError):
            self._in_lane(function)

    def _transfer(
        self,
        space: _Workspace,
        batch: OffloadBatch,
        opcode: WrOpcode,
        moves: list[Move],
        then: Callable[[_Workspace, OffloadBatch], None],
    ) -> None:
        if not moves:
            then(space, batch)
            return
        offsets, addrs, rkeys, lengths = np.array(moves, np.uint64).view(np.int64).T
        requests = np.zeros(len(moves), SEND_WR)
        requests["opcode"], requests["lkey"] = opcode.value, space.lkey
        requests["local_addr"], requests["length"] = space.addr + offsets, lengths
        requests["remote_addr"], requests["rkey"] = addrs, rkeys
        space.after_transfer = then
        batch.work.command.post(requests, space.number)
