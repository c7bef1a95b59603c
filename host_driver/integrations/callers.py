"""Finds an engine's objects in the functions that call kvlane, for facts that it withholds."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Iterator
from typing import Any

from host_driver.integrations.releases import VLLM


def among_callers(class_name: str, package: str = "vllm") -> Iterator[Any]:
    """Yield the instances of a class that this thread's frames hold, the nearest first."""
    frame = inspect.currentframe()
    while frame := frame and frame.f_back:
        for value in list(frame.f_locals.values()):
            if any(_is_named(kind, class_name, package) for kind in type(value).__mro__):
                yield value


def callers_config(class_name: str) -> Any:
    """Return a configuration that a tier's keys need, or raise ``ConfigError``."""
    for found in among_callers(class_name):
        return found
    raise VLLM.misfit(f"it creates a tier without a {class_name}, which the tier's keys need")


def model_getter() -> Callable[[], Any] | None:
    """Return the function that gives the calling worker's model, if a worker calls."""
    return next((worker.get_model for worker in among_callers("WorkerBase")), None)


def nearest_caller(class_name: str, package: str = "vllm") -> Any:
    """Return the nearest instance of a package's class, or None."""
    return next(among_callers(class_name, package), None)


def is_scheduler_paused() -> bool:
    """Whether a scheduler calls and is paused, as in a sleep."""
    return any(scheduler.pause_state for scheduler in among_callers("SchedulerInterface"))


def _is_named(kind: type, class_name: str, package: str) -> bool:
    return kind.__name__ == class_name and kind.__module__.startswith(f"{package}.")
