"""The C functions that Python's extension modules contain or link."""

from __future__ import annotations

import ctypes
from importlib import import_module


def address_in(module: str, name: str) -> int:
    """Return a function's address, or 0 if it is hidden. A built-in module has no file."""
    try:
        library = ctypes.CDLL(getattr(import_module(module), "__file__", None))
        return ctypes.cast(library[name], ctypes.c_void_p).value or 0
    except (ImportError, OSError, AttributeError):
        return 0
