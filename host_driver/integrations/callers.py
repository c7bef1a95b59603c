"""Finds an engine's objects in the functions that call kvlane, for facts that it withholds."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from typing import Any


def among_callers(class_name: str, package: str = "vllm") -> Iterator[Any]:
    """Yield the instances of a class that this thread's frames hold, the nearest first."""
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        for value in list(frame.f_locals.values()):
            if any(_is_named(kind, class_name, package) for kind in type(value).__mro__):
                yield value


def nearest_caller(class_name: str, package: str = "vllm") -> Any:
    """Return the nearest instance of a package's class, or None."""
    return next(among_callers(class_name, package), None)


def _is_named(kind: type, class_name: str, package: str) -> bool:
    return kind.__name__ == class_name and kind.__module__.startswith(f"{package}.")
