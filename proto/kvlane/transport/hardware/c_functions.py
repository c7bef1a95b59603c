"""Calls of rdma-core's C functions by ctypes, and the objects that they make."""

from __future__ import annotations

import ctypes
import errno
import os
from collections.abc import Callable
from ctypes import c_int, c_int64
from dataclasses import dataclass
from typing import Any


def error_of(name: str, code: int) -> OSError:
    """Return the error of a function that has failed with an errno."""
    return OSError(code, f"{name}: {os.strerror(code)}")


@dataclass(frozen=True, slots=True)
class CFunctions:
    """The functions of one library. A failed call raises ``OSError``."""

    soname: str
    find: Callable[[str], Any]
    """Returns a function that keeps its errno, or raises ``AttributeError``."""

    def call(self, name: str, result: type, *arguments: Any) -> int:
        """Return a function's result as it is."""
        try:
            function = self.find(name)
        except AttributeError:
            raise OSError(errno.ENOSYS, f"{self.soname} lacks {name}; upgrade rdma-core") from None
        function.restype = result
        ctypes.set_errno(0)
        words = (c_int64(each) if isinstance(each, int) else each for each in arguments)
        return int(function(*words))

    def create(self, name: str, *arguments: Any) -> int:
        """Call a function that returns a pointer, or null with an errno."""
        if pointer := self.call(name, c_int64, *arguments):
            return pointer
        raise error_of(name, ctypes.get_errno())

    def do(self, name: str, *arguments: Any) -> None:
        """Call a function that returns 0, an errno, or -1 with an errno."""
        if result := self.call(name, c_int, *arguments):
            raise error_of(name, ctypes.get_errno() if result == -1 else abs(result))


class CResource:
    """An object of a library."""

    _functions: CFunctions
    _destroy: str
    c_address: int

    def close(self) -> None:
        """Destroy the object, once."""
        address, self.c_address = self.c_address, 0  # first, so that Ctrl-C cannot free it twice
        try:
            if address:
                self._functions.do(self._destroy, address)
        except OSError:
            self.c_address = address
            raise
