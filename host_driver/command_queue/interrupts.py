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
    """Call a function, and only then raise a ``KeyboardInterrupt`` that has come meanwhile.

    A handler that the program has installed itself is left alone.
    """
    is_default = _signal.getsignal(_signal.SIGINT) is _signal.default_int_handler
    if not is_default or threading.current_thread() is not threading.main_thread():
        return function(*arguments)
    interrupts: list[object] = []

    def note(number: int, _frame: object) -> None:
        interrupts.append(number)

    try:
        _signal.signal(_signal.SIGINT, note)
        result = function(*arguments)
    finally:
        if _signal.getsignal(_signal.SIGINT) is note:
            _signal.signal(_signal.SIGINT, _signal.default_int_handler)
    if interrupts:
        raise KeyboardInterrupt
    return result
