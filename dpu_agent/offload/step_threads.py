"""Threads that can be left behind, because nothing can stop a custom step that hangs.

A caller hands its work to its step thread, and watches each call of a step there. Once it has left
a call behind, that thread ends when the call returns, and touches nothing more of the work.
"""

from __future__ import annotations

import threading
import weakref
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import dataclass
from queue import SimpleQueue
from typing import Any

from kvlane.errors import StepError

_LOOK_EVERY_MS = 50
"""Time counts by looks, so that a pause of the whole agent makes no step late."""


class _LeftBehind(BaseException):
    """Ends the work of a thread whose caller has gone on."""


@dataclass(slots=True)
class StepCall:
    """One call of a step, or a loop of calls whose ``progress`` starts the time anew."""

    timeout_ms: int
    on_hang: Callable[[StepCall], StepError]
    progress: Callable[[], int] = int
    seen_progress: int = 0
    spent_ms: int = 0
    has_returned: bool = False
    is_left_behind: bool = False


class _StepThread:
    def __init__(self) -> None:
        self.works: SimpleQueue[tuple[Callable[[], Any], Future[Any]] | None] = SimpleQueue()
        self.lock = threading.Lock()
        self.call: StepCall | None = None

    def serve(self) -> None:
        _local.own = self
        for work, outcome in iter(self.works.get, None):
            try:
                outcome.set_result(work())
            except BaseException as error:
                outcome.set_exception(error)
            del work, outcome  # they refer to the caller's buffers

    def require_punctual(self) -> None:
        with self.lock:
            if (call := self.call) is not None and not call.has_returned:
                if (progress := call.progress()) != call.seen_progress:
                    call.seen_progress, call.spent_ms = progress, 0
                call.spent_ms += _LOOK_EVERY_MS
                if call.spent_ms > call.timeout_ms:
                    call.is_left_behind = True
                    _local.lease = None
                    raise call.on_hang(call)


class _Lease:
    """A caller's step thread, which ends after this has gone."""

    def __init__(self) -> None:
        self.thread = _StepThread()
        threading.Thread(None, self.thread.serve, "kvlane-step", daemon=True).start()
        weakref.finalize(self, self.thread.works.put, None)


class _Local(threading.local):
    own: _StepThread | None = None
    lease: _Lease | None = None


_local = _Local()


def watched[T](work: Callable[[], T]) -> T:
    """Run work in this thread's step thread. Raise ``StepError`` if a step hangs in it."""
    _local.lease = _local.lease or _Lease()
    thread, outcome = _local.lease.thread, Future[T]()
    thread.works.put((work, outcome))
    while not outcome.done():
        with suppress(TimeoutError):
            outcome.exception(_LOOK_EVERY_MS / 1000)
            break
        thread.require_punctual()
    return outcome.result()


def call_step[T](function: Callable[[], T], call: StepCall) -> T:
    """Call a step under its time limit. Outside ``watched``, that costs a switch of threads."""
    if (thread := _local.own) is None:
        return watched(lambda: call_step(function, call))
    thread.call = call
    try:
        return function()
    finally:
        with thread.lock:
            call.has_returned = True
        if call.is_left_behind:
            raise _LeftBehind
