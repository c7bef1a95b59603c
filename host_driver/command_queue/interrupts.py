"""Puts Ctrl-C off over a step that would leave the command queue half changed, or a lock held."""

from __future__ import annotations

import threading
from collections.abc import Callable
from importlib import import_module
from typing import Any, TypeVar

# The wrappers in ``signal`` convert each handler to an enum, which takes ten times as long.
_signal = import_module("_signal")
T = TypeVar("T")

INTERRUPTED = "a signal's handler has raised in the middle of a call; connect anew"


def without_interrupt(function: Callable[..., T], *arguments: Any) -> T:
    """Call a function, and only then the handler of each SIGINT that has come meanwhile."""
    handler = _signal.getsignal(_signal.SIGINT)
    if not callable(handler) or threading.current_thread() is not threading.main_thread():
        return function(*arguments)
    frames: list[object] = []

    def note(_number: int, frame: object) -> None:
        frames.append(frame)

    try:
        _signal.signal(_signal.SIGINT, note)
        return function(*arguments)
    finally:
        if _signal.getsignal(_signal.SIGINT) is note:
            _signal.signal(_signal.SIGINT, handler)
        while frames:
            handler(_signal.SIGINT, frames.pop())
