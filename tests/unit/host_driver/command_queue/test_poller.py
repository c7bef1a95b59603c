"""Every waiting caller learns of its operation's end, even if the driving thread fails."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterator
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest

from host_driver.command_queue.poller import Poller
from host_driver.operations.base import ExistOperation, TimedKeys
from kvlane.errors import SessionError, TransferError
from kvlane.transport.verbs.calls import VerbCalls
from tests.support.driver.scripted_agent import Received, Rig
from tests.support.rdma.loopback_verbs import LoopbackDevice
from tests.support.waiting import is_readable, wait_for_input, wait_until

PATIENCE_S = 20.0
FOR_EVER_S = 3 * PATIENCE_S


class DeepSleeper:
    """A NIC that sleeps until it is woken, however short the time it was told."""

    def __init__(self, inner: LoopbackDevice) -> None:
        self._inner = inner
        inner.wait = lambda timeout_ms, wake_fd=-1: self.wait(  # type: ignore[method-assign]
            timeout_ms, wake_fd
        )
        self._kick = os.eventfd(0, os.EFD_NONBLOCK)
        self.asleep: set[threading.Thread] = set()
        self.error: Exception | None = None

    @property
    def moves_alone(self) -> bool:
        return self._inner.moves_alone

    @property
    def calls(self) -> VerbCalls:
        return self._inner.calls

    def take_fault(self) -> BaseException | None:
        return self._inner.take_fault()

    def wait(self, timeout_ms: float, wake_fd: int = -1) -> None:
        self.asleep.add(threading.current_thread())
        watched = [fd for fd in (self._kick, wake_fd) if fd >= 0]
        wait_for_input(watched, FOR_EVER_S)
        self.asleep.discard(threading.current_thread())
        if self.error is not None:
            raise self.error

    def kick(self) -> None:
        """Sleep no more."""
        os.eventfd_write(self._kick, 1)

    def close(self) -> None:
        os.close(self._kick)


@pytest.fixture
def rig() -> Rig:
    return Rig()


@pytest.fixture
def device(rig: Rig) -> Iterator[DeepSleeper]:
    made = DeepSleeper(rig.device)
    yield made
    made.close()


@pytest.fixture
def poller(rig: Rig, device: DeepSleeper) -> Iterator[Poller]:
    started = Poller(device, rig.queue, time.monotonic_ns)  # type: ignore[arg-type]
    yield started
    device.kick()
    started.stop(SessionError("the test is over"))


def is_fast_asleep(poller: Poller, device: DeepSleeper) -> bool:
    """Whether the poller's thread sleeps, and no wake-up is under way to it."""
    if poller._thread not in device.asleep:
        return False
    return not is_readable(poller._wake_fd)


def exist() -> ExistOperation:
    return ExistOperation(TimedKeys(np.zeros((1, 32), np.uint8), 1 << 62))


def submitted(poller: Poller) -> tuple[ExistOperation, threading.Event]:
    operation, ended = exist(), threading.Event()
    operation.when_ended(ended.set)
    poller.submit(operation)
    return operation, ended


def first_command(rig: Rig) -> Received:
    received: list[Received] = []

    def came() -> bool:
        received.extend(rig.agent.commands())
        return bool(received)

    wait_until(came)
    return received[0]


def test_a_driver_asleep_is_woken_for_an_operation_of_another_thread(
    rig: Rig, device: DeepSleeper, poller: Poller
) -> None:
    operations = [exist(), exist()]
    callers = [threading.Thread(target=poller.run, args=(made,)) for made in operations]
    received: list[Received] = []

    def came(count: int) -> bool:
        received.extend(rig.agent.commands())
        return len(received) == count

    for number, caller in enumerate(callers, start=1):
        caller.start()
        wait_until(lambda number=number: came(number))  # type: ignore[misc]
        wait_until(lambda: callers[0] in device.asleep)
    for item in received:
        rig.agent.answer(item)
    device.kick()
    for caller in callers:
        caller.join(PATIENCE_S)
    assert all(operation.result().all() for operation in operations)


def test_a_nic_that_cannot_be_waited_for_ends_what_is_in_flight(
    device: DeepSleeper, poller: Poller
) -> None:
    device.error = OSError(9, "Bad file descriptor")
    operation, ended = submitted(poller)
    assert ended.wait(PATIENCE_S)
    assert isinstance(operation.error, TransferError)
    late, late_ended = submitted(poller)
    assert late_ended.wait(PATIENCE_S)
    assert isinstance(late.error, TransferError)


def test_an_error_in_the_thread_ends_every_call(
    rig: Rig, poller: Poller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rig.queue, "run", Mock(side_effect=MemoryError))
    for _ in range(2):
        operation, ended = submitted(poller)
        assert ended.wait(PATIENCE_S)
        assert "MemoryError" in str(operation.error)


def test_an_interrupt_that_loses_completions_ends_every_call(
    rig: Rig, device: DeepSleeper, poller: Poller, monkeypatch: pytest.MonkeyPatch
) -> None:
    other, other_ended = submitted(poller)
    received = first_command(rig)
    poll = rig.completions.poll

    def interrupted(out: Any) -> int:
        count = poll(out)
        if threading.current_thread() is threading.main_thread():
            raise KeyboardInterrupt
        return count

    monkeypatch.setattr(rig.completions, "poll", interrupted)
    wait_until(lambda: is_fast_asleep(poller, device))  # else its thread takes the answer
    rig.agent.answer(received)
    mine = exist()
    with pytest.raises(KeyboardInterrupt):
        poller.run(mine)
    assert other_ended.wait(PATIENCE_S)
    assert isinstance(other.error, TransferError)
    assert isinstance(mine.error, TransferError)


def test_an_interrupted_call_that_only_slept_leaves_the_connection_alone(
    rig: Rig, device: DeepSleeper, poller: Poller, monkeypatch: pytest.MonkeyPatch
) -> None:
    wait = device.wait

    def interrupted(timeout_ms: float, wake_fd: int = -1) -> None:
        if threading.current_thread() is threading.main_thread():
            raise KeyboardInterrupt
        wait(timeout_ms, wake_fd)

    monkeypatch.setattr(device, "wait", interrupted)
    with pytest.raises(KeyboardInterrupt):
        poller.run(exist())
    (received,) = rig.agent.commands()
    rig.agent.answer(received)
    device.kick()
    operation, ended = submitted(poller)
    rig.agent.answer(first_command(rig))
    assert ended.wait(PATIENCE_S)
    assert operation.error is None


def test_stopping_ends_what_is_in_flight_and_what_comes_later(
    rig: Rig, device: DeepSleeper
) -> None:
    poller = Poller(device, rig.queue, time.monotonic_ns)  # type: ignore[arg-type]
    operation, ended = submitted(poller)
    poller.stop(SessionError("closed"))
    assert ended.is_set()
    assert isinstance(operation.error, SessionError)
    late = exist()
    poller.run(late)
    assert isinstance(late.error, SessionError)


def test_news_of_another_thread_need_not_wait_for_a_driver_who_never_rests(
    rig: Rig, device: DeepSleeper, poller: Poller
) -> None:
    mine = exist()
    caller = threading.Thread(target=poller.run, args=(mine,))
    caller.start()
    first_command(rig)
    wait_until(lambda: caller in device.asleep)
    poller.fail(TransferError("the session has ended"))
    caller.join(PATIENCE_S)
    assert isinstance(mine.error, TransferError)


@pytest.mark.slow
def test_a_signal_handler_of_who_drives_may_stop_the_poller(
    rig: Rig, device: DeepSleeper, monkeypatch: pytest.MonkeyPatch
) -> None:
    poller = Poller(device, rig.queue, time.monotonic_ns)  # type: ignore[arg-type]
    wait = device.wait

    def stopping(timeout_ms: float, wake_fd: int = -1) -> None:
        if threading.current_thread() is threading.main_thread():
            poller.stop(SessionError("closed"))
        else:
            wait(timeout_ms, wake_fd)

    monkeypatch.setattr(device, "wait", stopping)
    operation = exist()
    poller.run(operation)
    assert isinstance(operation.error, SessionError)


def test_a_caller_returns_while_another_still_drives(
    rig: Rig, device: DeepSleeper, poller: Poller
) -> None:
    """A waiting caller returns at once, while the driving caller still has work."""
    driving, waiting = exist(), exist()
    callers = [threading.Thread(target=poller.run, args=(made,)) for made in (driving, waiting)]
    received: list[Received] = []

    def came(count: int) -> bool:
        received.extend(rig.agent.commands())
        return len(received) == count

    for number, caller in enumerate(callers, start=1):
        caller.start()
        wait_until(lambda number=number: came(number))  # type: ignore[misc]
    wait_until(lambda: len(poller._waiters) == 1)
    rig.agent.answer(received[1])
    device.kick()
    callers[1].join(PATIENCE_S)
    assert waiting.ended
    assert not callers[1].is_alive()
    assert not driving.ended
    rig.agent.answer(received[0])
    callers[0].join(PATIENCE_S)
    assert driving.ended
    assert not poller._waiters


def test_an_attempt_leaves_what_takes_long_to_the_poller(
    rig: Rig, device: DeepSleeper, poller: Poller, monkeypatch: pytest.MonkeyPatch
) -> None:
    sleep = device.wait

    def short_for_us(timeout_ms: float, wake_fd: int = -1) -> None:
        if threading.current_thread() is not threading.main_thread():
            sleep(timeout_ms, wake_fd)

    monkeypatch.setattr(device, "wait", short_for_us)
    operation = exist()
    poller.attempt(operation)
    assert not operation.ended
    rig.agent.answer(first_command(rig))
    device.kick()
    wait_until(lambda: operation.ended)  # without the caller
    poller.finish(operation)
    assert operation.result().all()


def test_an_attempt_does_not_wait_for_who_drives(
    rig: Rig, device: DeepSleeper, poller: Poller
) -> None:
    driving, mine = exist(), exist()
    caller = threading.Thread(target=poller.run, args=(driving,))
    caller.start()
    received = first_command(rig)
    wait_until(lambda: caller in device.asleep)
    poller.attempt(mine)
    assert not mine.ended
    rig.agent.answer(received)
    rig.agent.answer(first_command(rig))
    device.kick()
    poller.finish(mine)
    caller.join(PATIENCE_S)
    assert driving.ended
    assert mine.result().all()


def test_what_is_posted_is_sent_before_anybody_waits_for_it(
    rig: Rig, device: DeepSleeper, poller: Poller
) -> None:
    operation = exist()
    poller.post(operation)
    received = rig.agent.commands()
    assert len(received) == 1
    rig.agent.answer(received[0])
    device.kick()
    poller.finish(operation)
    assert operation.result().all()


def test_who_comes_too_late_to_drive_does_not_sleep(
    rig: Rig, device: DeepSleeper, poller: Poller
) -> None:
    """Another thread has ended the operation, so nothing may come to wake its caller."""
    operation = exist()
    poller.post(operation)
    caller = threading.Thread(target=poller.finish, args=(operation,))
    with poller._lock:
        caller.start()
        wait_until(lambda: poller._turn_of is operation)
        rig.agent.answer(rig.agent.commands()[0])
        wait_until(lambda: rig.queue.pump(time.monotonic_ns()) and operation.ended)
    caller.join(PATIENCE_S)
    assert not caller.is_alive()


def test_an_agent_is_roused_only_where_nothing_is_under_way(
    rig: Rig, device: DeepSleeper, poller: Poller, monkeypatch: pytest.MonkeyPatch
) -> None:
    roused: list[bool] = []
    monkeypatch.setattr(rig.queue, "rouse_peer", lambda: roused.append(True))
    poller.rouse_agent()
    operation = exist()
    poller.post(operation)
    poller.rouse_agent()
    assert roused == [True]
    rig.agent.answer(first_command(rig))
    device.kick()
    poller.finish(operation)


def test_an_interrupted_post_leaves_the_queue_to_others(
    rig: Rig, device: DeepSleeper, poller: Poller, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted() -> int:
        monkeypatch.undo()
        raise KeyboardInterrupt

    monkeypatch.setattr("host_driver.command_queue.poller.threading.get_ident", interrupted)
    with pytest.raises(KeyboardInterrupt):
        poller.post(exist())
    assert poller._turn_of is None


def test_a_thread_that_is_parked_long_takes_a_new_operation_at_once(
    rig: Rig, poller: Poller, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("host_driver.command_queue.poller.IDLE_WAIT_MS", 1000 * FOR_EVER_S)

    def lasting_call(*_: object) -> int:
        poller._wake()
        wait_until(lambda: poller._is_parked_long)
        return 0

    wait_until(lambda: poller._thread in poller._device.asleep)  # type: ignore[attr-defined]
    monkeypatch.setattr(rig.queue, "call_directly", lasting_call)
    poller.call_directly(Mock(), 0, 0, None, None)
    submitted(poller)
    wait_until(lambda: rig.queue.in_flight == 1)
