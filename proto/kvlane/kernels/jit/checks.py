"""Invariants of kernels, which only a checked run tests.

A failed check aborts. An exception would be lost in a kernel that is called by address, and would
leave its locks taken.
"""

from __future__ import annotations

import os
import sys
import traceback
from typing import Any

import numba
from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import lower_builtin, type_callable

from kvlane.kernels.jit.origin import is_our_module

CHECKS: bool = bool(numba.config.BOUNDSCHECK or numba.config.DISABLE_JIT)
"""True in a checked run. The switch is numba's because a kernel's origin covers that one, so
checked and unchecked code never stand in for each other."""

_STANDARD_ERROR = 2
_numba_bounds_check = cgutils.do_boundscheck


def check(holds: bool) -> None:
    """Abort a checked run unless an invariant holds. A peer's input is no invariant."""
    if CHECKS and not holds:
        traceback.print_stack(sys._getframe(1), file=sys.__stderr__)
        os.abort()


def _emit_abort_if(context: Any, builder: Any, has_failed: Any, cause: str) -> None:
    module, word = builder.module, cgutils.int32_t
    text = f"kvlane: {cause} in the kernel {context.fndesc.modname}.{context.fndesc.qualname}\n"
    printing = ir.FunctionType(word, [word, cgutils.voidptr_t], var_arg=True)
    aborting = ir.FunctionType(ir.VoidType(), [])
    with cgutils.if_unlikely(builder, has_failed):
        arguments = [word(_STANDARD_ERROR), context.insert_const_string(module, text)]
        builder.call(cgutils.get_or_insert_function(module, printing, "dprintf"), arguments)
        builder.call(cgutils.get_or_insert_function(module, aborting, "abort"), [])


def _emit_bounds_check(context: Any, builder: Any, index: Any, length: Any, axis: Any) -> None:
    """Stand in for numba's test of an array's index, which raises."""
    if is_our_module(context.fndesc.modname):
        is_outside = builder.icmp_unsigned(">=", index, length)
        _emit_abort_if(context, builder, is_outside, "an index is out of bounds")
    else:
        _numba_bounds_check(context, builder, index, length, axis)


def _emit_check(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
    if CHECKS:
        number = builder.function.checks = getattr(builder.function, "checks", 0) + 1
        _emit_abort_if(context, builder, builder.not_(args[0]), f"check {number} failed")
    return context.get_dummy_value()


type_callable(check)(lambda _context: lambda _holds: types.none(types.boolean))
lower_builtin(check, types.boolean)(_emit_check)
if CHECKS:
    cgutils.do_boundscheck = _emit_bounds_check
