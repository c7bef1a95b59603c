"""Kernels: how they are compiled, and where the machine code is kept.

A kernel is a function with scalar, record and array arguments. It runs compiled and without the
GIL, or as plain Python under ``NUMBA_DISABLE_JIT=1``. An entry is a kernel that Python calls, or
that has an address, with one list of argument types. Entries and shared kernels become object
files; the others are linked into them. docs/internals/kernels.md has the whole path.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from typing import Any, cast

import llvmlite.binding as llvm
import numba
import numpy as np
from numba import types

from kvlane.kernels.jit import shipped
from kvlane.kernels.jit.checks import CHECKS as CHECKS
from kvlane.kernels.jit.checks import check as check
from kvlane.kernels.jit.dispatch import Kernel, SharedKernel
from kvlane.kernels.jit.folder import CACHE_DIR as CACHE_DIR
from kvlane.kernels.jit.forking import guard_compiler
from kvlane.kernels.jit.references import by_reference as by_reference

JIT_ENABLED: bool = not numba.config.DISABLE_JIT
"""False under ``NUMBA_DISABLE_JIT=1``: kernels then run as plain Python."""
as_int = cast("Callable[[Any], int]", np.int64)
"""Widen a number to the ``int`` of kernels, which is int64. numba's ``int()`` keeps the type."""

guard_compiler()
shipped.sets()  # now, because an upgrade may replace the files under a running process
# llvmlite's library object answers ``__dict__`` with a C function's wrapper, unless this table has
# the name. That stops programs which inspect all modules' objects, as vLLM 0.32's workers do.
getattr(llvm.ffi.lib, "_fntab", {})["__dict__"] = {}


def kernel[F: Callable[..., Any]](function: F) -> F:
    """Compile ``function`` under the project's policy: no GIL, cached, C's arithmetic."""
    return cast("F", Kernel(function)) if JIT_ENABLED else function


def shared_kernel[F: Callable[..., Any]](function: F) -> F:
    """A large kernel that several entries call: it is compiled once, and never inlined.

    It must not call itself, also not through other kernels.
    """
    return cast("F", SharedKernel(function)) if JIT_ENABLED else function


_CTYPES = {
    types.int32: ctypes.c_int32,
    types.uint32: ctypes.c_uint32,
    types.int64: ctypes.c_int64,
    types.uint64: ctypes.c_uint64,
}


def external(symbol: str, signature: Any, address: int | None = None) -> Callable[..., int]:
    """A C function that kernels may call: ``external("memmove", int64(int64, int64, int64))``.

    Kernels that call it stay cacheable, because the symbol is resolved by name when the
    machine code is loaded; ``address`` names one that the process does not export.
    """
    if address is not None:
        llvm.add_symbol(symbol, address)
    if JIT_ENABLED:
        external_function: Callable[..., int] = types.ExternalFunction(symbol, signature)
        return external_function
    prototype = ctypes.CFUNCTYPE(
        _CTYPES[signature.return_type], *(_CTYPES[arg] for arg in signature.args)
    )
    if address is not None:
        return prototype(address)
    return prototype((symbol, ctypes.CDLL(None)))
