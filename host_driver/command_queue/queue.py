"""The commands in flight on one queue pair: credits, ids, deadlines and failures.

The queue has no thread and no clock; the poller drives it. A command holds its credit and send
buffer until its response has come and its SEND has completed, because a lost acknowledgement makes
the NIC read the buffer again. Kernels do that bookkeeping; this module maps jobs to operations.
"""

from __future__ import annotations

import contextlib
import time
from collections import deque
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Any

import numpy as np

from host_driver.command_queue import _queue_kernels as kernels
from host_driver.command_queue._single_kernels import call_directly
from host_driver.command_queue.faults import AgentIdentity, QueueFault, error_of, error_of_loss
from host_driver.command_queue.flows import Flow, Flows
from host_driver.command_queue.interrupts import INTERRUPTED, deferring
from host_driver.command_queue.jobs import Job
from host_driver.command_queue.key_order import KeyOrder
from host_driver.command_queue.records import (
    CREDIT,
    FREE_CREDIT,
    QUEUE,
    Failure,
    Left,
    Queue,
    Single,
)
from host_driver.command_queue.rings import CapsuleRing
from host_driver.command_queue.single_job import DELETE, SingleJob, SingleOperation
from host_driver.command_queue.spare_memory import move_to_spare
from host_driver.operations.base import Operation, same_error
from host_driver.operations.transfer import StoreOperation
from kvlane.capsule import Opcode, descriptors_in
from kvlane.errors import DeadlineError, KvlaneError, TransferError, VerbsError
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.kernels.native._clock_kernels import SCRATCH_WORDS
from kvlane.kernels.native.records import Address
from kvlane.transport.tcp.window import Window
from kvlane.transport.verbs.device_lock import DeviceLock
from kvlane.transport.verbs.enums import QpState
from kvlane.transport.verbs.health import WatchedDevice
from kvlane.transport.verbs.protocols import (
    CompletionQueue,
    Device,
    PartlyCompiledDevice,
    QueuePair,
)
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, WC, new_records

LOOK_INTERVAL_NS = 5_000_000
"""Interval between checks of the deadlines and of the queue pair's state."""

_FIELDS = QUEUE.names or ()
_IN_FLIGHT, _WAITING = _FIELDS.index("in_flight"), _FIELDS.index("waiting_head")
_FINISHED, _FAILURE = _FIELDS.index("finished_head"), _FIELDS.index("failure")
_DIRECT, _CLOSED = _FIELDS.index("direct"), _FIELDS.index("closed")
_NEEDS_LOOK, _FLOW_COUNT = _FIELDS.index("needs_look"), _FIELDS.index("flow_count")
_MAY_SPREAD = _FIELDS.index("may_spread")
_REPEATABLE = (Opcode.STORE, Opcode.RETRIEVE, Opcode.MATCH, Opcode.EXIST, Opcode.DELETE)
"""An OFFLOAD may have overwritten its sources."""
_LEFT = tuple(Left)
_FEW = 8
_RESPONSE_LOOK_S = 0.001
_deadline_of = attrgetter("deadline_ns")


def _lock_if_compiled(device: Device) -> DeviceLock | None:
    """Return the device's lock, unless its verbs run Python, in which a handler could raise."""
    if not JIT_ENABLED or (isinstance(device, PartlyCompiledDevice) and device.calls_python):
        return None
    return lock if isinstance(lock := device.hold(), DeviceLock) else None


class CommandQueue:
    """Sends commands in the order of submission, at most ``depth`` at a time. Operations that need
    staging wait for it in their own order, and others may wait for their ``KeyOrder``."""

    def __init__(
        self,
        device: Device,
        queue_pair: QueuePair,
        completion_queue: CompletionQueue,
        send_ring: CapsuleRing,
        receive_ring: CapsuleRing,
        peer: AgentIdentity,
        depth: int,
        window: Window | None = None,
    ) -> None:
        self._device = device
        self._window = window
        self._receive_ring = receive_ring
        self._send_ring = send_ring
        self._peer = peer
        self.operations: dict[Operation[Any], None] = {}
        """The submitted operations that have not ended, in order."""
        self.order = KeyOrder(self.operations)
        self._line: deque[Operation[Any]] = deque()
        """The operations that wait for staging."""
        self._jobs: dict[int, tuple[Operation[Any], Job]] = {}
        """The jobs that the kernels know, by the address of their record."""
        self._direct: SingleJob | None = None
        """The job of the last direct call."""
        self._direct_lock = _lock_if_compiled(device)
        self._next_look_ns = 0
        self._asks_state = not isinstance(device, WatchedDevice)
        """An RDMA device flushes the posted receives anyway, and a query waits for its firmware."""
        self._failure: KvlaneError | None = None
        self._shortage: KvlaneError | None = None
        self._closed = False
        """The queue pair is closed."""
        self._memory: dict[str, Any] = {}
        """Arrays whose addresses the record has."""
        self._record = new_records(QUEUE, 1)
        self._queue = self._record[0]
        self._words = memoryview(self._record.view(np.int64))
        """The same record: reading its fields by name is slow."""
        self.address: Address[Queue] = Address(self._record.ctypes.data)
        self._fill(completion_queue, depth)
        first = Flow(queue_pair, receive_ring)
        self.flows = Flows(device, self._queue, self._memory["credits"], first)
        receive_ring.post_recv(queue_pair, range(len(receive_ring)))

    @property
    def in_flight(self) -> int:
        """Credits in use."""
        return self._words[_IN_FLIGHT]

    @property
    def answered_commands(self) -> int:
        """The number of commands that have returned their credit."""
        return int(self._queue.sequence) - self.in_flight

    @property
    def idle(self) -> bool:
        """True when no command is in flight or waiting."""
        words = self._words
        return not (words[_IN_FLIGHT] or words[_WAITING] or self._line or self.order.held)

    @property
    def failure(self) -> KvlaneError | None:
        """The error that ended the connection, or None."""
        return self._failure

    def has_time_until(self, time_ns: int) -> bool:
        """Return True if the operations are few, and none is overdue by then."""
        operations = self.operations
        return len(operations) <= _FEW and min(map(_deadline_of, operations), default=0) > time_ns

    def submit(self, operation: Operation[Any]) -> None:
        """Queue the commands of an operation; it ends at once when the connection is gone."""
        self.adopt_direct()
        if self._failure is not None:
            operation.give_up(same_error(self._failure))
            return
        self.operations[operation] = None
        order = self.order
        if not ((order.deletes or operation.opcode is Opcode.DELETE) and order.holds(operation)):
            self._feed(operation)
        self._end_if_done(operation)

    def send(self, operation: Operation[Any]) -> None:
        """Submit an operation and send its commands; ``run`` and ``settle`` must follow soon."""
        self.submit(operation)
        if self._failure is None:
            with self._device.hold():
                kernels.pump(self.address)

    def call_directly(
        self, job: SingleJob, opcode: int, count: int, rows: Any, regions: Any
    ) -> int:
        """Run one command without an operation, and return a ``Left``.

        A signal's handler may raise at any step of this.
        """
        if self._words[_DIRECT] or (opcode == DELETE and self.order.unlisted_stores()):
            return Left.DECLINED
        self._direct, lock = job, self._direct_lock
        arguments = job.single_address, opcode, count, rows, regions
        left = None if lock is None else lock.call_if_free(call_directly, arguments)
        return deferring(self._call_holding, arguments) if left is None else left

    def _call_holding(self, arguments: tuple[Address[Single], int, int, Any, Any]) -> int:
        with self._device.hold():
            return call_directly(*arguments)

    def adopt_direct(self) -> None:
        """Give an unfinished direct call an operation.

        Its caller releases the queue first, so every method that handles jobs begins with this.
        """
        if self._words[_DIRECT] and (job := self._direct) is not None:
            job.operation = operation = SingleOperation(job)
            self.operations[operation] = None
            if operation.opcode is Opcode.DELETE:
                self.order.note_delete(operation)
            self._feed(operation)
            self._words[_DIRECT] = 0

    def cancel(self, operation: Operation[Any]) -> None:
        """Withdraw the unsent commands of a cancelled operation; it ends with the sent ones."""
        if operation not in self.operations:
            return
        operation.keys = operation.keys.copy()  # its caller may reuse the array
        for job in list(operation.open_jobs):
            kernels.withdraw(self.address, job.address)
            if job.drop_unsent():
                del self._jobs[job.address]
                operation.complete(job)
        self._unmap_buffers(operation)
        self._end_if_done(operation)
        if operation in self._line:
            self._line.remove(operation)
        self._feed_line()

    def pump(self, now_ns: int) -> bool:
        """Take completions, expire operations and send commands; True if anything happened."""
        if self._failure is not None:
            return False
        with self._device.hold():
            worked = kernels.pump(self.address)
        return self.settle(now_ns) or worked > 0

    def run(self, spin_ns: int, limit_ns: int, *, may_sleep: bool, wake_fd: int) -> Left:
        """Run the compiled loop until a job finishes, ``interrupt`` is called or the time is over;
        ``settle`` must follow."""
        with self._device.hold():
            left = kernels.run_until(self.address, spin_ns, limit_ns, may_sleep, wake_fd)
        return _LEFT[left]

    def await_responses(self, rkeys: Sequence[int], timeout_ms: int) -> None:
        """Wait until the sent commands that name these regions are answered, or the time is over.
        Any thread may call, while another one drives the queue."""
        until_s = time.monotonic() + timeout_ms / 1000
        capsules, now_ids = self._send_ring.buffers, self._memory["credits"].command_id
        command_ids = now_ids.copy()
        for index in np.flatnonzero(command_ids != FREE_CREDIT):
            if np.isin(descriptors_in(capsules[index])["rkey"], rkeys).any():
                while now_ids[index] == command_ids[index] and time.monotonic() < until_s:
                    time.sleep(_RESPONSE_LOOK_S)

    def rouse_peer(self) -> None:
        """Wake a sleeping agent, because commands will follow."""
        if not self._closed:
            self.flows.first.rouse_peer()

    def interrupt(self) -> None:
        """Make ``run`` return soon. Any thread may call."""
        self._interrupt[0] = 1

    def clear_interrupt(self) -> None:
        """Undo ``interrupt``."""
        self._interrupt[0] = 0

    def settle(self, now_ns: int) -> bool:
        """End finished, failed and overdue operations; True if a job had finished."""
        self.adopt_direct()
        worked = self._take_finished()
        if self._words[_FAILURE]:
            self.fail(self._why_failed())
        elif self._shortage is not None:
            self.fail(self._shortage)
        if self.order.held:
            for operation in self.order.release(looks_at_all=now_ns >= self._next_look_ns):
                self._feed(operation)
        if self._failure is None and (now_ns >= self._next_look_ns or self._words[_NEEDS_LOOK]):
            self._next_look_ns = now_ns + LOOK_INTERVAL_NS
            self._expire(now_ns)
            if self._failure is None and self._is_broken(asks=self._asks_state and not worked):
                self.fail(error_of_loss(self._peer))
        return worked

    def fail(self, error: KvlaneError) -> None:
        """Fail the connection, and end every operation with the first ``error``.

        The queue pair closes first, so that nothing writes to a failed operation's buffers (but a
        pcie peer that is paused in mid-copy may). A second call completes an interrupted one.
        """
        if self._failure is None:
            self._failure = error
        self._words[_CLOSED] = 1
        self.adopt_direct()
        if not self._closed:
            with contextlib.suppress(VerbsError):  # it is gone with its device then
                self.flows.close()
            self._closed = True
        for operation in list(self.operations):
            operation.give_up(same_error(self._failure))
            del self.operations[operation]
        self._forget_jobs()

    def leave_to_parent(self, error: KvlaneError, others: Iterable[Operation[Any]]) -> None:
        """End all operations in a forked child, without callbacks or closing the queue pair."""
        self._failure, self._closed = error, True
        self._words[_CLOSED], self._words[_DIRECT] = 1, 0
        for operation in (*self.operations, *others):
            operation.leave(same_error(error))
        self.operations.clear()
        self._forget_jobs()

    # Jobs

    def _feed(self, operation: Operation[Any]) -> None:
        """Enqueue every job that an operation can give now."""
        if operation.is_cancelled:
            return
        if self._line and operation is not self._line[0] and operation.needs_staging:
            self._line.append(operation)
            return
        while (job := self._next_job(operation)) is not None:
            self._jobs[job.address] = (operation, job)
            if self._words[_MAY_SPREAD] and isinstance(operation, StoreOperation):
                job.name_call(operation.keys)
            kernels.enqueue(self.address, job.address)
        if operation.needs_staging and not operation.exhausted and operation not in self._line:
            self._line.append(operation)

    def _next_job(self, operation: Operation[Any]) -> Job | None:
        try:
            return operation.next_job()
        except VerbsError as error:  # staging has no memory; ``settle`` fails the connection
            self._shortage = same_error(error)
            self.interrupt()
            return None

    def _feed_line(self) -> None:
        while self._line:
            operation = self._line[0]
            if not operation.ended:
                self._feed(operation)
                if not operation.exhausted:
                    return
            self._line.popleft()

    def _unmap_buffers(self, operation: Operation[Any]) -> None:
        """Have the sent commands of a cancelled operation go on without its ordinary buffers."""
        if self._window is not None and operation.spare_memory is None:
            jobs = [job.address for job in operation.open_jobs]
            sent = np.flatnonzero(np.isin(self._memory["credits"].job, jobs))
            with self._device.hold():
                operation.spare_memory = move_to_spare(self._window, sent, operation.opcode)

    def _forget_jobs(self) -> None:
        """Forget all jobs, in the records first, which must never name freed memory."""
        for word in (_IN_FLIGHT, _WAITING, _FINISHED):
            self._words[word] = 0
        rows = self._memory["credits"]
        rows.job, rows.command_id = 0, FREE_CREDIT
        self._jobs.clear()
        self._line.clear()
        self.order.clear()

    def _take_finished(self) -> bool:
        worked = False
        while address := self._words[_FINISHED]:
            worked = True
            operation, job = self._jobs[address]
            # First, because the caller may reuse the job as soon as its operation ends.
            self._words[_FINISHED] = job.next_address
            del self._jobs[address]
            operation.complete(job)
            if not operation.ended and not operation.needs_staging:
                self._feed(operation)
            self._end_if_done(operation)
            if operation.sequel is not None:
                self.submit(operation.sequel)
        if worked and self._line:
            self._feed_line()
        return worked

    def _end_if_done(self, operation: Operation[Any]) -> None:
        if not operation.ended:
            operation.finish_if_done()
        if operation.ended:
            self.operations.pop(operation, None)

    def _is_broken(self, *, asks: bool) -> bool:
        """Look after the flows, and return whether they cannot go on."""
        if not self.flows.look(lambda job: self._jobs[job][0].opcode in _REPEATABLE):
            return True
        return asks and self._words[_FLOW_COUNT] == 1 and self.flows.first.state is QpState.ERR

    def _why_failed(self) -> KvlaneError:
        queue = self._queue
        ring = self.flows.ring_of(int(queue.fault_qp))
        fault = QueueFault(
            Failure(int(queue.failure)),
            int(queue.fault_came),
            int(queue.fault_wanted),
            ring[int(queue.fault_buffer)][: int(queue.fault_length)],
        )
        if fault.failure in (Failure.NIC, Failure.POST):
            cause = self._device.take_fault()
            if cause is not None and not isinstance(cause, Exception):
                self.fail(TransferError(INTERRUPTED))
                raise cause
            return error_of(fault, self._peer, cause)
        return error_of(fault, self._peer)

    # Deadlines

    def _expire(self, now_ns: int) -> None:
        overdue = [made for made in self.operations if made.deadline_ns <= now_ns]
        if not overdue:
            return
        sent = [made for made in overdue if any(job.in_flight for job in made.open_jobs)]
        if sent:
            # The agent may still write to their memory, and only closing prevents that.
            self._give_up_on(sent)
            return
        for operation in overdue:
            for job in list(operation.open_jobs):
                kernels.withdraw(self.address, job.address)
                self._jobs.pop(job.address, None)
            cause = f"{operation.opcode.name} got no credit in time"
            if operation in self.order.held:
                cause = f"{operation.opcode.name} waited too long for an earlier call on its keys"
            operation.give_up(DeadlineError(f"{cause}; it was not sent"))
            self._end_if_done(operation)
        self._feed_line()

    def _give_up_on(self, overdue: list[Operation[Any]]) -> None:
        name = overdue[0].opcode.name
        late = DeadlineError(f"{name} did not end in time; the connection was given up")
        for operation in overdue:
            operation.note(same_error(late))
        self.fail(TransferError(f"the connection was given up: a {name} did not end in time"))

    # The record

    def _fill(self, completion_queue: CompletionQueue, depth: int) -> None:
        queue, receives = self._queue, len(self._receive_ring)
        rows = new_records(CREDIT, depth)
        rows.command_id = FREE_CREDIT
        self._interrupt = np.zeros(1, np.int64)
        self._memory = {
            "credits": rows,
            "free": np.arange(depth, dtype=np.int64),
            "outgoing": new_records(SEND_WR, depth),
            "incoming": new_records(RECV_WR, depth + receives),
            "completions": new_records(WC, depth + receives),
            "clock": np.zeros(SCRATCH_WORDS, np.int64),
            "verbs": np.array(self._device.calls, np.int64),
            "interrupt": self._interrupt,
            "sends": self._send_ring.sends,
        }
        for name, memory in self._memory.items():
            queue[name] = memory.ctypes.data
        queue.cq = completion_queue.handle
        session = self._peer.session_id.to_bytes(8, "little") + self._peer.boot_id
        queue.session, queue.boot_low, queue.boot_high = np.frombuffer(session, "<i8")
        queue.depth = queue.free_count = depth
        queue.receive_depth = receives
        if self._window is not None:
            queue.window_key, queue.mappings = self._window.rkey, self._window.mappings.ctypes.data
        queue.send_memory = self._send_ring.addr
