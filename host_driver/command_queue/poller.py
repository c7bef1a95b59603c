"""The poller drives the command queue, in its own thread or in a caller that waits for a result.

The thread always exists, because an emulated NIC must acknowledge and retransmit between calls. A
blocking caller takes the turn and drives the queue itself, which saves two thread switches.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections.abc import Callable, Iterator
from functools import partial
from queue import Empty, SimpleQueue
from typing import Any

from host_driver.command_queue.interrupts import (
    HANDLER_WAIT_S,
    INTERRUPTED,
    are_handlers_due,
    deferring,
    defers_signals,
    holding,
    is_deferring,
    run_handlers,
)
from host_driver.command_queue.queue import CommandQueue
from host_driver.command_queue.records import Left
from host_driver.command_queue.single_job import SingleJob, SingleOperation
from host_driver.operations.base import Operation
from kvlane.base.seams import Clock
from kvlane.errors import KvlaneError, TransferError
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.limits import MAX_QUEUE_DEPTH
from kvlane.transport.verbs.protocols import Device

BUSY_WAIT_MS = 5.0
"""Longest sleep while commands are in flight: deadlines are looked at that often."""

IDLE_WAIT_MS = 100.0
"""Longest sleep while there is nothing to do."""

STAY_LIMIT_NS = int(BUSY_WAIT_MS * 1_000_000)
"""Longest stay in compiled code, so that deadlines and signals are seen."""

LONG_STAY_NS = 25_000_000
"""The same for a caller, while all deadlines are further away."""

STREAM_STAY_NS = 100_000_000
"""The same for a stream, whose thread handles no signals."""

PIECE_BYTES = 96 << 10
"""The least that a STORE copies to staging before it sends a command."""

PARKED_WAIT_S = 0.005
"""Interval at which the poller's thread checks whether a caller still has the turn."""

LEAVE_LIMIT_S = 1.0
"""Longest wait of ``stop`` for the caller with the turn, whose signal handler may be calling it."""

_logger = logging.getLogger(__name__)


def _logged_failure(error: Exception) -> TransferError:
    """Log an unexpected exception, and return the error that ends the calls."""
    _logger.error("the driver's poller failed", exc_info=error)
    return TransferError(f"the driver's poller failed: {error!r}; connect anew")


class Poller:
    """Drives one command queue. Any thread may call any method.

    Signal handlers run between two stays in compiled code. If one raises, the operation that the
    caller waits for is cancelled.
    """

    def __init__(self, device: Device, queue: CommandQueue, clock: Clock, spin_us: int = 0) -> None:
        self._spin_ns = spin_us * 1_000
        self._device = device
        self._queue = queue
        self._clock = clock
        self._make_locks()
        self._inbox = queue.order.inbox
        self._turn_of: Operation[Any] | None = None
        """The operation whose caller has the turn; ``_turn_lock`` guards it."""
        self._turn_thread = 0
        self._kept_until_ns = 0
        """Until then the thread leaves the queue to the caller of ``post``."""
        self._in_direct_call = self._had_direct_call = False
        self._is_parked_long = False
        self._is_streaming = False
        """True from the end of a stream's operation until the thread is needed again."""
        self._is_woken = False
        """True while ``_wake_fd`` is readable."""
        self._stopping = threading.Event()
        self._unparked = threading.Event()
        """Wakes the poller's parked thread."""
        self._wake_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._thread = threading.Thread(target=self._run, name="kvlane-driver", daemon=True)
        self._thread.start()

    def _make_locks(self) -> None:
        # The first two may be entered again by a signal handler that closes the connection.
        self._lock = threading.RLock()
        """The lock of the queue; the driving thread holds it nearly always."""
        self._gate = threading.RLock()
        """Other threads hold the gate while they wait for ``_lock``. The driving thread passes it
        each round, and so cannot starve them."""
        self._turn_lock = threading.RLock()
        self._waiters: dict[SimpleQueue[None], Operation[Any] | None] = {}
        """The operation of each caller that waits for the turn. Each has its own bell, because a
        needless wake-up costs as much as a call."""
        self._wake_lock = threading.RLock()

    @property
    def failure(self) -> KvlaneError | None:
        """The error that ended the connection, or None."""
        return self._queue.failure

    @property
    def open_operations(self) -> int:
        """Number of submitted operations that have not ended."""
        return len(self._queue.operations) + len(self._inbox)

    @property
    def answered_commands(self) -> int:
        """The number of commands that the agent has answered; it may be off while it rises."""
        return self._queue.answered_commands

    @property
    def is_busy(self) -> bool:
        """True while a command is in flight or waits."""
        return bool(self._inbox) or not self._queue.idle

    def submit(self, operation: Operation[Any]) -> None:
        """Hand an operation to the driving thread; its callbacks come from there."""
        self._accept(operation)
        self._hand_to_thread()

    def expect(self, operation: Operation[Any]) -> None:
        """Keep the place of an operation that another thread is about to submit."""
        self._queue.order.expect(operation)

    def has_room(self) -> bool:
        """True while the connection works and has so few operations that each may hold a job."""
        return self._queue.failure is None and self.open_operations < MAX_QUEUE_DEPTH

    def direct_constants(self) -> dict[str, int]:
        """The fields of a SINGLE record that say how a direct call sends and waits."""
        times = {"spin_ns": self._spin_ns, "stay_ns": STAY_LIMIT_NS}
        # Pieces need a NIC that works meanwhile. In plain Python, Ctrl-C could cut their copies.
        pieces = {"piece_bytes": PIECE_BYTES * (self._device.moves_alone and JIT_ENABLED)}
        return {"queue": self._queue.address, "wake_fd": self._wake_fd, **times, **pieces}

    def call_directly(
        self, job: SingleJob, opcode: int, count: int, rows: Any, regions: Any
    ) -> int:
        """Run one command in compiled code, if no other is in flight; return a ``Left``.

        This defers no signals, so ``cancel_direct`` must follow an exception.
        """
        if self._in_direct_call or self._turn_of is not None or self._queue.operations:
            return Left.DECLINED
        arguments = job, opcode, count, rows, regions
        left: int = holding(self._gate, holding, self._lock, self._call_under_locks, arguments)
        return left

    def _call_under_locks(self, arguments: tuple[SingleJob, int, int, Any, Any]) -> int:
        try:
            self._in_direct_call = self._had_direct_call = True
            if self._is_woken:
                deferring(self._clear_wake)
            if self._inbox:
                self._wake()
                return Left.DECLINED
            return self._queue.call_directly(*arguments)
        finally:
            self._in_direct_call = False

    def finish_direct(self, job: SingleJob, left: int) -> SingleOperation:
        """Drive a direct call that has not ended in its one step. The caller defers signals."""
        self.finish(operation := self._adopt(job, left))
        job.operation = None
        return operation

    def leave_direct(self, job: SingleJob, left: int) -> SingleOperation:
        """Leave such a call to the poller's thread. The caller defers signals."""
        operation = self._adopt(job, left)
        self._hand_to_thread()
        return operation

    def _adopt(self, job: SingleJob, left: int) -> SingleOperation:
        with self._undriven():
            self._guarded(self._settle)
            operation = job.operation
            assert operation is not None
            operation.when_ended(self._announce_end)
        if left == Left.CANNOT_SLEEP:
            self._require_slept()
        return operation

    def cancel_direct(self, job: SingleJob) -> None:
        """Do as ``cancel_and_wait`` for a direct call. The caller defers signals."""
        with self._undriven():
            self._guarded(self._queue.adopt_direct)
        if job.operation is not None:
            self.cancel_and_wait(job.operation)

    @defers_signals
    def cancel(self, operation: Operation[Any], on_release: Callable[[], None]) -> bool:
        """Send no further command of an operation, and copy nothing more for it.

        Return True if the agent still uses the caller's memory in place. ``on_release`` is then
        called when it has answered, or when the deadline has closed the connection.
        """
        if operation.ended:
            return False
        sender = operation.cancel()
        with self._undriven():
            self._guarded(partial(self._queue.cancel, sender))
            if sender.lends_buffers:
                sender.when_ended(on_release)
                return True
        return False

    @defers_signals
    def cancel_and_wait(self, operation: Operation[Any]) -> None:
        """Cancel an operation, and drive until nothing touches its caller's buffers."""
        if self.cancel(operation, self._announce_end):
            self.finish(operation.cancel())

    def run(self, operation: Operation[Any]) -> None:
        """Submit an operation and drive until it has ended."""
        deferring(self._run_to_end, operation)

    def _run_to_end(self, operation: Operation[Any]) -> None:
        self._begin(operation)
        self._drive_to_end(operation, LONG_STAY_NS)

    @defers_signals
    def attempt(self, operation: Operation[Any]) -> None:
        """Submit an operation and drive for about ``STAY_LIMIT_NS``; the poller's thread does the
        rest."""
        self._begin(operation)
        until = self._clock() + STAY_LIMIT_NS
        try:
            if self._take_turn(operation, must_wait=False):
                while not operation.ended and self._clock() < until:
                    self._drive_once(operation)
        finally:
            self._leave_turn(operation)
        if not operation.ended:
            self._hand_to_thread()

    @defers_signals
    def post(self, operation: Operation[Any]) -> None:
        """Submit an operation and send its first commands; ``finish`` must follow soon."""
        self._begin(operation)
        try:
            if self._take_turn(operation, must_wait=False):
                with self._gate:
                    pass
                with self._lock:
                    self._guarded(self._take_inbox)
                    self._guarded(self._pump)
                if self._moves_alone():
                    self._kept_until_ns = self._clock() + STAY_LIMIT_NS
        finally:
            self._leave_turn(operation)

    def rouse_agent(self) -> None:
        """Wake a sleeping agent, unless operations are in flight already."""
        if self._turn_of is None and self._queue.idle:
            deferring(self._queue.rouse_peer)

    def finish(self, operation: Operation[Any]) -> None:
        """Drive until an operation has ended that was submitted by ``attempt`` or ``post``."""
        deferring(self._drive_to_end, operation, LONG_STAY_NS)

    @defers_signals
    def post_in_stream(self, operation: Operation[Any]) -> None:
        """Like ``post``, for a stream: a background thread that keeps several operations going."""
        if not (self._is_streaming and self._lock.acquire(blocking=False)):
            self.post(operation)
            return
        try:
            operation.when_ended(self._announce_end)
            self._guarded(partial(self._queue.send, operation))
        finally:
            self._lock.release()

    def finish_in_stream(self, operation: Operation[Any]) -> None:
        """Like ``finish``. The caller returns soon, so the poller's thread may stay asleep."""
        deferring(self._drive_to_end, operation, STREAM_STAY_NS, self._keep_for_stream)

    def _keep_for_stream(self) -> None:
        self._is_streaming = self._moves_alone()
        self._kept_until_ns = self._clock() + STAY_LIMIT_NS if self._is_streaming else 0

    def _moves_alone(self) -> bool:
        return self._device.moves_alone or self._queue.flows.have_threads

    def fail(self, error: KvlaneError) -> None:
        """Fail the connection from another thread, for example when the session has ended."""
        with self._undriven():
            self._queue.fail(error)
        self._wake()

    def give_up_flow(self, number: int) -> None:
        """Send nothing more over a flow that the agent has ended."""
        self._queue.flows.note_ended(number)
        self._wake()

    def stop(self, error: KvlaneError) -> None:
        """End the thread; operations that have not ended end with ``error``."""
        self._stopping.set()
        self._unparked.set()
        self._wake()
        # In a signal handler of the driving caller, the thread may wait for that caller's lock.
        driving = self._is_driving_here()
        self._thread.join(LEAVE_LIMIT_S if driving else None)
        with self._undriven():
            self._queue.fail(error)
        self._end_rejected()
        self._wake()
        self._await(None, LEAVE_LIMIT_S)
        with self._wake_lock:
            os.close(self._wake_fd)
            self._wake_fd = -1

    def leave_to_parent(self, error: KvlaneError) -> None:
        """End all operations with ``error`` in a forked child, which has no thread."""
        self._make_locks()
        self._stopping.set()
        self._turn_of, self._turn_thread = None, 0
        self._queue.leave_to_parent(error, self._inbox)
        self._inbox.clear()
        if self._wake_fd >= 0:
            os.close(self._wake_fd)
            self._wake_fd = -1

    def _is_driving_here(self) -> bool:
        """True in the thread that has the turn or makes a direct call."""
        has_gate: bool = self._gate._is_owned()  # type: ignore[attr-defined]
        return has_gate or self._turn_thread == threading.get_ident()

    def _begin(self, operation: Operation[Any]) -> None:
        """Submit an operation that a caller will drive."""
        operation.when_ended(self._announce_end)
        self._accept(operation)
        if self._turn_of is not None or self._in_direct_call:
            self._wake()  # the driving caller may have gone to sleep without seeing it

    def _accept(self, operation: Operation[Any]) -> None:
        self._inbox.append(operation)
        if self._is_parked_long:
            deferring(self._unparked.set)
        if self._queue.failure is not None:
            deferring(self._end_rejected)

    def _hand_to_thread(self) -> None:
        """Have the queue driven for an operation that no caller will drive."""
        if self._turn_of is None:
            self._is_streaming = False
            if not self._unparked.is_set():
                deferring(self._unparked.set)
        self._wake()

    def _end_rejected(self) -> None:
        """End the operations of a failed queue, which no thread drives any more."""
        with self._undriven():
            if self._queue.failure is not None:
                self._queue.fail(self._queue.failure)
                self._take_inbox()

    @contextlib.contextmanager
    def _undriven(self) -> Iterator[None]:
        """Lock the queue against the driving thread; that thread's signal handler may call too."""
        driving = self._is_driving_here()
        with contextlib.nullcontext() if driving else self._gate:
            self._wake()
            with self._lock:
                yield

    def _take_inbox(self) -> None:
        while self._inbox:
            self._queue.submit(self._inbox[0])
            self._inbox.popleft()

    def _wake(self) -> None:
        holding(self._wake_lock, self._write_wake)

    def _write_wake(self) -> None:
        self._queue.interrupt()
        if self._wake_fd >= 0 and not self._is_woken:
            os.eventfd_write(self._wake_fd, 1)
            self._is_woken = True

    def _clear_wake(self) -> None:
        """Clear the pending wake-ups; the caller handles their causes next."""
        with self._wake_lock, contextlib.suppress(BlockingIOError):
            self._is_woken = False
            self._queue.clear_interrupt()
            if self._wake_fd >= 0:
                os.eventfd_read(self._wake_fd)

    # Driving

    def _drive(self, awaited: Operation[Any] | None = None, stay_ns: int = STAY_LIMIT_NS) -> Left:
        """Run the queue until Python has work. Only a caller with an ``awaited`` sleeps here."""
        with self._gate:
            pass
        with self._lock:
            if self._inbox:
                self._guarded(self._take_inbox)
            if self._queue.failure is not None:
                return Left.FAILED
            if awaited is not None and awaited.ended:
                return Left.DONE  # another thread has ended it, and no completion may follow
            # A stream has its next operation in flight, so spinning would gain it nothing.
            is_ahead = self._is_streaming and len(self._queue.operations) > 1
            spin_ns = 0 if is_ahead or self._queue.idle else self._spin_ns
            if stay_ns > STAY_LIMIT_NS and not self._queue.has_time_until(self._clock() + stay_ns):
                stay_ns = STAY_LIMIT_NS
            may_sleep = awaited is not None
            left = self._queue.run(spin_ns, stay_ns, may_sleep=may_sleep, wake_fd=self._wake_fd)
            self._guarded(self._settle)
        if left is Left.CANNOT_SLEEP:
            self._require_slept()
        return left

    def _settle(self) -> None:
        self._queue.settle(self._clock())

    def _pump(self) -> None:
        self._queue.pump(self._clock())

    def _guarded(self, step: Callable[[], None]) -> None:
        """Run a step under the lock. Any exception fails the queue, so that no caller hangs."""
        try:
            step()
        except Exception as error:
            self._queue.fail(_logged_failure(error))
        except BaseException:
            self._queue.fail(TransferError(INTERRUPTED))
            raise

    def _run(self) -> None:
        """Run the thread. Its failure fails the queue, because no other thread checks deadlines."""
        try:
            self._drive_until_stopped()
        except Exception as error:
            self.fail(_logged_failure(error))
        self._end_rejected()

    def _drive_until_stopped(self) -> None:
        while not self._stopping.is_set() and self._queue.failure is None:
            if self._unparked.is_set():
                self._unparked.clear()  # before the look at its causes
            elif self._is_left_to_callers():
                self._park()
            else:
                self._drive_or_sleep()

    def _drive_or_sleep(self) -> None:
        self._is_streaming = False
        left = self._drive()
        if left is Left.ASKED:
            # The descriptor stays readable: only a sleep may consume a wake-up.
            self._queue.clear_interrupt()
        elif left is Left.IDLE:
            self._sleep(IDLE_WAIT_MS if self._queue.idle else BUSY_WAIT_MS)
            # A wake-up that is meant for a driving caller must stay.
            if self._turn_of is None and not self._in_direct_call:
                self._clear_wake()

    def _park(self) -> None:
        """Put the poller's thread to sleep. Each wake-up costs the host time, so it sleeps longer
        during a direct call or a stream on a device that needs no driving."""
        self._is_parked_long = self._in_direct_call and self._device.moves_alone
        is_long = self._is_parked_long and not self._inbox and not self._queue.operations
        self._unparked.wait(IDLE_WAIT_MS / 1000 if is_long or self._is_streaming else PARKED_WAIT_S)
        self._is_parked_long = False

    def _is_left_to_callers(self) -> bool:
        """True while the thread stays parked. Asleep in the NIC, each response would wake it."""
        if self._in_direct_call or (self._had_direct_call and not self.is_busy):
            self._had_direct_call = self._in_direct_call
            return True
        return self._turn_of is not None or self._clock() < self._kept_until_ns

    def _drive_to_end(
        self, awaited: Operation[Any], stay_ns: int, then: Callable[[], None] | None = None
    ) -> None:
        """An exception cancels the operation, and is raised once the caller's buffers are free."""
        raised: BaseException | None = None
        try:
            while not awaited.ended and (raised is None or awaited.lends_buffers):
                if are_handlers_due():
                    raised = self._run_handlers(awaited) or raised
                elif self._turn_of is awaited or self._take_turn(awaited):
                    self._drive_once(awaited, stay_ns)
            if then is not None:
                then()
        except BaseException as error:
            if self.cancel(awaited, self._announce_end):
                self.fail(TransferError(f"the driver cannot wait ({error!r}); connect anew"))
            raise
        finally:
            self._leave_turn(awaited)
        if raised is not None:
            raise raised

    def _run_handlers(self, awaited: Operation[Any]) -> BaseException | None:
        """Run the deferred signal handlers; return the exception of one, after a ``cancel``."""
        self._leave_turn(awaited)  # a handler may wait for other calls
        try:
            run_handlers()
        except BaseException as error:
            self.cancel(awaited, self._announce_end)
            return error
        return None

    def _drive_once(self, awaited: Operation[Any], stay_ns: int = STAY_LIMIT_NS) -> None:
        if self._drive(awaited, stay_ns) is Left.ASKED:
            self._clear_wake()

    def _sleep(self, timeout_ms: float) -> None:
        """Wait for the NIC or for ``_wake``; an error fails the queue."""
        try:
            self._device.wait(timeout_ms, self._wake_fd)
        except Exception as error:
            self._cannot_wait(error)

    def _require_slept(self) -> None:
        fault = self._device.take_fault()
        if fault is not None and not isinstance(fault, Exception):
            raise fault
        self._cannot_wait(fault)

    def _cannot_wait(self, error: BaseException | None) -> None:
        _logger.error("the driver's poller cannot wait", exc_info=error)
        self.fail(TransferError(f"the NIC cannot be waited for ({error!r}); connect anew"))

    # Turns of blocking callers

    def _take_turn(self, operation: Operation[Any], *, must_wait: bool = True) -> bool:
        """Take the turn, unless the operation has ended. If another caller has the turn, return
        False: with ``must_wait``, only once it is worth trying again, or handlers may be due."""
        with self._turn_lock:
            if self._turn_of is None:
                if operation.ended:
                    return False
                self._turn_of = operation
                self._turn_thread = threading.get_ident()
                return True
        if must_wait:
            if self._is_driving_here():
                return True  # in a signal's handler, whose direct call blocks the turn's owner
            self._await(operation, HANDLER_WAIT_S if is_deferring() else None)
        return False

    def _await(self, operation: Operation[Any] | None, timeout_s: float | None) -> None:
        """Sleep until the operation has ended, the turn is free, or the timeout.

        A waiter lists itself before it checks the conditions, and a notifier sets a condition
        before it reads the list. So no wake-up is lost.
        """
        bell: SimpleQueue[None] = SimpleQueue()
        try:
            self._waiters[bell] = operation
            if self._turn_of is not None and not (operation is not None and operation.ended):
                bell.get(timeout=timeout_s)
        except Empty:
            pass
        finally:
            self._waiters.pop(bell, None)

    def _leave_turn(self, operation: Operation[Any]) -> None:
        """Release the turn, if the caller of ``operation`` has it. Offer a free turn to one waiter,
        or else to the poller's thread."""
        with self._turn_lock:
            if self._turn_of is operation:
                self._turn_of = None
                self._turn_thread = 0
        if self._turn_of is not None:
            return
        for bell, awaited in self._waiters.copy().items():
            if awaited is None or not awaited.ended:
                bell.put(None)
                return
        if self.is_busy and self._clock() >= self._kept_until_ns:
            self._unparked.set()

    def _announce_end(self) -> None:
        """Wake the waiters whose operations have ended."""
        for bell, awaited in self._waiters.copy().items():
            if awaited is not None and awaited.ended:
                bell.put(None)
