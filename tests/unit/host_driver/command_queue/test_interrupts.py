"""Signal handlers run late, once each, and stay as their program has set them."""

import _thread
import ctypes
import signal
import threading

import pytest

from host_driver.command_queue.interrupts import deferring, run_handlers, undoing
from tests.support.driver.ended_calls import SIGNALS, Stop, raising_handlers

RAISED = (Stop, KeyboardInterrupt)


def send_all():
    """Make all signals pending at once, as they are after a stay in compiled code."""
    list(map(_thread.interrupt_main, SIGNALS))


def test_all_handlers_run_after_the_function():
    seen = []

    def work():
        send_all()
        seen.append(len(handled))

    with raising_handlers() as handled, pytest.raises(RAISED):
        deferring(work)
    assert (seen, sorted(handled)) == ([0], sorted(SIGNALS))


def test_pending_signals_do_not_prevent_the_undoing():
    undone = []
    with raising_handlers() as handled, pytest.raises(RAISED):
        undoing(lambda: undone.append(True), send_all)
    assert undone
    assert sorted(handled) == sorted(SIGNALS)


def test_a_handler_that_a_handler_sets_is_deferred_and_stays():
    calls = []

    def second(*_):
        calls.append("second")

    def work():
        signal.raise_signal(signal.SIGUSR1)
        run_handlers()
        signal.raise_signal(signal.SIGUSR1)
        calls.append("work")

    former = signal.signal(signal.SIGUSR1, lambda number, _: signal.signal(number, second))
    try:
        deferring(work)
    finally:
        assert signal.signal(signal.SIGUSR1, former) is second
    assert calls == ["work", "second"]


def test_a_signal_still_restarts_system_calls():
    def flags():
        action = (ctypes.c_int * 64)()
        assert ctypes.CDLL(None).sigaction(int(signal.SIGUSR1), None, action) == 0
        return action[34]  # after the handler's address and a mask of 128 bytes

    with raising_handlers():
        interrupting = flags()
        signal.siginterrupt(signal.SIGUSR1, False)
        restarting = flags()
        deferring(int)
        assert flags() == restarting != interrupting


def test_another_thread_replaces_no_handler():
    seen = []
    with raising_handlers():
        look = threading.Thread(
            target=deferring, args=(lambda: seen.append(signal.getsignal(signal.SIGTERM)),)
        )
        look.start()
        look.join()
        assert seen == [signal.getsignal(signal.SIGTERM)]
