"""Checks, finds and wraps the parts of an engine that a table lists."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Iterator
from enum import Enum
from functools import wraps
from importlib import import_module
from typing import Any

from host_driver.integrations.releases import ENGINES
from kvlane.errors import ConfigError


class Part(Enum):
    """A row: a module, a name or ``Class.member`` in it, and what kvlane needs that for."""

    def __init__(self, module: str, path: str, need: str) -> None:
        self.module_name, self.path, self.need = module, path, need
        self.engine = ENGINES[module.partition(".")[0]]
        self.class_name, _, self.member = path.rpartition(".")

    @classmethod
    def check_all(cls) -> None:
        """Raise ``ConfigError`` if the installed release lacks a row."""
        for part in cls:
            part.owner()

    def owner(self) -> Any:
        """Return the module or class that has this part, or raise ``ConfigError``."""
        with self.engine.fitting():
            module = import_module(self.module_name)
        owner = getattr(module, self.class_name, None) if self.class_name else module
        if not hasattr(owner, self.member) and self.member not in _instance_names(owner):
            raise self._misfit(f"it lacks {self.module_name}.{self.path}")
        return owner

    def get(self) -> Any:
        """Return the part itself."""
        return getattr(self.owner(), self.member)

    def wrap(self, around: Callable[..., Any], instance: Any = None) -> None:
        """Call ``around(original, ...)`` in place of this function, or of one object's method."""
        owner = self.owner() if instance is None else instance
        original = getattr(owner, self.member)

        @wraps(original)  # vLLM decodes a client's arguments by the signature
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return around(original, *args, **kwargs)

        setattr(owner, self.member, wrapper)

    def callers(self) -> Iterator[Any]:
        """Yield this class's instances that the thread's frames hold, the nearest first.

        This imports nothing and never raises, so the plugins may use it in any process.
        """
        kind = getattr(sys.modules.get(self.module_name), self.path, None)
        frame = inspect.currentframe()
        while frame := frame and frame.f_back:
            yield from [each for each in frame.f_locals.values() if kind in type(each).__mro__]

    def caller(self) -> Any:
        """Return the nearest of ``callers``, or raise ``ConfigError``."""
        for found in self.callers():
            return found
        raise self._misfit(f"it calls kvlane without its {self.path}")

    def _misfit(self, reason: str) -> ConfigError:
        return self.engine.misfit(f"{reason}, which kvlane needs {self.need}")


def _instance_names(kind: Any) -> Iterator[str]:
    """Yield a class's fields and the names in its constructors, since no instance may exist yet."""
    for base in getattr(kind, "__mro__", ()):
        yield from getattr(base, "__dataclass_fields__", ())
        if code := getattr(inspect.unwrap(base.__init__), "__code__", None):
            yield from code.co_names
