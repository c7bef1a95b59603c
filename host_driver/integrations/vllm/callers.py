"""Finds the objects of vLLM that call the connector, for two facts that vLLM does not pass it."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any


def model_getter() -> Callable[[], Any] | None:
    """Return the function that gives the calling worker's model, if there is such a caller."""
    getter: Callable[[], Any] | None = _attribute_of_caller("get_model")
    return getter


def is_scheduler_paused() -> bool:
    """Whether the calling scheduler is paused, as in a sleep. False without such a caller."""
    return bool(_attribute_of_caller("pause_state"))


def _attribute_of_caller(name: str) -> Any:
    frame = inspect.currentframe()
    while frame is not None:
        caller = frame.f_locals.get("self")
        if hasattr(type(caller), name):
            return getattr(caller, name)
        frame = frame.f_back
    return None
