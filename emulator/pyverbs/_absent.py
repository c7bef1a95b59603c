"""Placeholders for pyverbs classes that the emulated device does not support."""

from __future__ import annotations

import sys
from typing import Any

from emulator.pyverbs.base import PyverbsCM, PyverbsObject, not_supported


class AbsentObject(PyverbsCM):
    """A class for imports and ``isinstance`` only; constructing it fails with EOPNOTSUPP."""

    def __init__(self, *args: Any, **options: Any) -> None:  # noqa: ARG002 (whatever a vendor takes)
        not_supported(type(self).__name__)


class AbsentAttributes(PyverbsObject):
    """Attributes of an unsupported object. They only store their arguments."""

    def __init__(self, *args: Any, **options: Any) -> None:
        self.positional = args
        self.options = options


def absent_call(what: str) -> Any:
    """Return a method that fails with EOPNOTSUPP, whatever its arguments."""
    return staticmethod(lambda *_args, **_options: not_supported(what))


def declare_absent(module: str, names: str, base: type | None = None) -> None:
    """Add a placeholder class to ``module`` for each of the space-separated ``names``.

    By default, a name that ends in ``Attr`` is ``AbsentAttributes`` and any other ``AbsentObject``.
    """
    for name in names.split():
        kind = base or (AbsentAttributes if name.endswith("Attr") else AbsentObject)
        setattr(sys.modules[module], name, type(name, (kind,), {"__module__": module}))
