"""Defers Python's signal handlers to the points of a call at which they may raise.

Python runs a handler in the main thread, after any call and at the start of any function. One that
raises there would leave a lock held, or the command queue half changed. So ``deferring`` replaces
every handler, and long waits call ``run_handlers``.

That takes microseconds. A direct call therefore replaces none: each of its steps bears an
exception, and ``undoing`` withdraws its command.
"""

from __future__ import annotations

import ctypes
import os
import threading
from collections import deque
from collections.abc import Callable
from functools import wraps
from importlib import import_module
from itertools import compress
from time import monotonic_ns
from typing import Any

# The wrappers in ``signal`` convert each handler to an enum, which takes ten times as long.
_signal = import_module("_signal")
Handler = Callable[[int, object], object]

INTERRUPTED = "a signal's handler has raised in the middle of a call; connect anew"

HANDLER_WAIT_S = 0.025
"""The longest wait of the main thread between two calls of ``run_handlers``."""

_GRPC_SETUP_NS = 100_000_000
"""A gRPC call that has lasted so long is in its wait, which holds no lock."""

_FOR_EVER_NS = 1 << 63
_NUMBERS = tuple(sorted(_signal.valid_signals()))
_Action = ctypes.c_char * 256
"""Room for a ``struct sigaction``."""
_sigaction = ctypes.PyDLL(None).sigaction


class _State:
    """The state of the main thread."""

    def __init__(self, thread: int | None) -> None:
        self.thread = thread
        self.deferred_until_ns = 0
        """0 outside ``deferring``, and while a handler runs."""
        self.due: deque[tuple[Handler, int, object]] = deque()
        self.handlers: list[object] = []
        self.handled: list[int] = []
        """The signals for which ``handlers``, the last look at all of them, has a function."""


class _StandIn:
    """Takes a handler's place. Outside ``deferring`` it only calls that handler."""

    __slots__ = ("action", "handler")

    def __init__(self, number: int, handler: Handler) -> None:
        self.handler = handler
        self.action = _Action()
        """``signal.signal`` overwrites this: ``SA_RESTART``, or the handler of a C library."""
        _sigaction(number, None, self.action)

    def __call__(self, number: int, frame: object) -> None:
        if monotonic_ns() < _main.deferred_until_ns:
            _main.due.append((self.handler, number, frame))
        else:
            _run(self.handler, number, frame)


_main = _State(threading.main_thread().ident)
_stand_ins: dict[int, _StandIn] = {}


def deferring[T](function: Callable[..., T], *arguments: Any) -> T:
    """Call a function, and only then the handlers of the signals that have come meanwhile."""
    if _main.deferred_until_ns or threading.get_ident() != _main.thread:
        return function(*arguments)
    try:
        _main.deferred_until_ns = _FOR_EVER_NS
        _replace_handlers()
        return function(*arguments)
    finally:
        try:
            _restore_handlers()
        except BaseException:  # a restored handler has raised
            _restore_handlers()
            raise
        finally:
            _main.deferred_until_ns = 0
            if _main.due:
                run_handlers()


def defers_signals[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function, so that each call is made by ``deferring``."""

    @wraps(function)
    def deferred(*arguments: P.args, **options: P.kwargs) -> T:
        return deferring(lambda: function(*arguments, **options))

    return deferred


def undoing[T](undo: Callable[[], None], function: Callable[..., T], *arguments: Any) -> T:
    """Call a function, and after any exception ``undo``, which must be idempotent."""
    try:
        return function(*arguments)
    except BaseException:
        # Several signals may be pending, and each can raise before ``deferring`` takes effect.
        try:
            deferring(undo)
        finally:
            try:
                deferring(undo)
            finally:
                deferring(undo)
        raise


def holding[T](lock: threading.RLock, function: Callable[..., T], *arguments: Any) -> T:
    """Call a function under a lock, without deferring signals.

    From Python 3.14 on, a handler that raises at the start of a ``with`` leaves its lock held.
    """
    try:
        lock.acquire()
        return function(*arguments)
    finally:
        try:  # noqa: SIM105  (a handler could raise in ``suppress``, before the release)
            lock.release()
        except RuntimeError:
            pass


def is_deferring() -> bool:
    """Whether this thread's waits must end after ``HANDLER_WAIT_S``, to run handlers."""
    return bool(_main.deferred_until_ns) and threading.get_ident() == _main.thread


def are_handlers_due() -> bool:
    """Whether ``run_handlers`` would run any."""
    return bool(_main.due) and threading.get_ident() == _main.thread


def run_handlers() -> None:
    """Run all deferred handlers, also if one raises. The caller holds no lock of the queue."""
    raised: BaseException | None = None
    while are_handlers_due():
        try:
            _run(*_main.due.popleft())
        except BaseException as error:
            raised = error
    if raised is not None:
        raise raised


def interruptibly[T](grpc_call: Callable[[], T]) -> T:
    """Make a blocking gRPC call that may take long; handlers run while it waits."""
    if not is_deferring():
        return grpc_call()
    try:
        _main.deferred_until_ns = monotonic_ns() + _GRPC_SETUP_NS
        run_handlers()
        return grpc_call()
    finally:
        _main.deferred_until_ns = _FOR_EVER_NS


def _run(handler: Handler, number: int, frame: object) -> None:
    """Run a handler as Python would: it may be interrupted, call the driver or set handlers."""
    until_ns, _main.deferred_until_ns = _main.deferred_until_ns, 0
    try:
        handler(number, frame)
    finally:
        _main.deferred_until_ns = until_ns
        if until_ns:
            _replace_handlers()


def _replace_handlers() -> None:
    if (handlers := [*map(_signal.getsignal, _NUMBERS)]) != _main.handlers:
        _main.handlers, _main.handled = handlers, [*compress(_NUMBERS, map(callable, handlers))]
    for number in _main.handled:
        if (handler := _signal.getsignal(number)) is not _stand_ins.get(number):
            _stand_ins[number] = stand_in = _StandIn(number, handler)
            _signal.signal(number, stand_in)


def _restore_handlers() -> None:
    for number, stand_in in tuple(_stand_ins.items()):
        if _signal.getsignal(number) is stand_in:
            _signal.signal(number, stand_in.handler)
            _sigaction(number, stand_in.action, None)
        _stand_ins.pop(number, None)


def _after_fork_in_child() -> None:
    global _main
    _main = _State(threading.get_ident())
    _restore_handlers()


os.register_at_fork(after_in_child=_after_fork_in_child)
