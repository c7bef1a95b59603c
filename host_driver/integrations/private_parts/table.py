"""Checks, finds and wraps the parts of an engine that a table lists."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from enum import Enum
from functools import cache, wraps
from importlib import import_module
from typing import Any

from host_driver.integrations.releases import ENGINES
from kvlane.errors import ConfigError


class Part(Enum):
    """A row: a module, a name or ``Class.member`` in it, and what kvlane needs that for.

    A row that only some releases have ends with them, as in ``">=1.0.1"`` or ``"<1.0.1"``.
    """

    def __init__(self, module: str, path: str, need: str, releases: str = "") -> None:
        self.module_name, self.path, self.need, self.releases = module, path, need, releases
        self.engine = ENGINES[module.partition(".")[0]]
        self.class_name, _, self.member = path.rpartition(".")

    @classmethod
    @cache
    def check_all(cls) -> None:
        """Raise ``ConfigError`` if the installed release lacks a row."""
        for part in cls:
            if part.is_expected:
                part.owner()

    @property
    def is_expected(self) -> bool:
        """Whether the installed release must have this part."""
        if not self.releases:
            return True
        return self.engine.is_before(self.releases) == self.releases.startswith("<")

    def owner(self) -> Any:
        """Return the module or class that has this part, or raise ``ConfigError``."""
        with self.engine.fitting():
            module = import_module(self.module_name)
        owner = getattr(module, self.class_name, None) if self.class_name else module
        if not hasattr(owner, self.member) and not _sets_later(owner, self.member):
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


def _sets_later(owner: Any, name: str) -> bool:
    """Whether a class gives each instance an attribute, or a function gives its argument one.

    This reads the source, because libraries replace constructors, as torch's compiler does.
    """
    setting = re.compile(rf'\.{name}(: .*)? = |^    {name}: |"{name}", ', re.MULTILINE)
    for each in getattr(owner, "__mro__", [owner] if inspect.isfunction(owner) else []):
        with suppress(TypeError, OSError):  # a class that is not written in Python
            if setting.search(inspect.getsource(each)):
                return True
    return False
