"""Atomic operations on aligned 64-bit words that other threads or processes write.

The compiler may hoist a plain load out of a loop, but not these. As plain Python they rely on the
GIL and on the processor's own memory order.
"""

from __future__ import annotations

import ctypes
import threading
from typing import TYPE_CHECKING, Any

from numba import types
from numba.core import cgutils
from numba.extending import intrinsic

from kvlane.kernels.jit import JIT_ENABLED
from kvlane.kernels.jit.target import TARGET
from kvlane.kernels.native.records import Address

_WORD_BYTES = 8
_AARCH64_YIELD = 1

if not TYPE_CHECKING and JIT_ENABLED:

    def _word_pointer(context: Any, builder: Any, address: Any) -> Any:
        word = context.get_value_type(types.int64)
        return builder.inttoptr(address, word.as_pointer())

    @intrinsic
    def load_acquire(_typing_context: Any, _address: Any) -> Any:
        """Load a word; later reads cannot move before this load."""

        def codegen(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
            pointer = _word_pointer(context, builder, args[0])
            return builder.load_atomic(pointer, "acquire", _WORD_BYTES)

        return types.int64(types.int64), codegen

    @intrinsic
    def store_release(_typing_context: Any, _address: Any, _value: Any) -> Any:
        """Store a word; a thread that sees it also sees all earlier writes."""

        def codegen(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
            pointer = _word_pointer(context, builder, args[0])
            builder.store_atomic(args[1], pointer, "release", _WORD_BYTES)
            return context.get_dummy_value()

        return types.none(types.int64, types.int64), codegen

    @intrinsic
    def fetch_add(_typing_context: Any, _address: Any, _value: Any) -> Any:
        """Add to a word atomically; return the old value."""

        def codegen(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
            pointer = _word_pointer(context, builder, args[0])
            return builder.atomic_rmw("add", pointer, args[1], "seq_cst")

        return types.int64(types.int64, types.int64), codegen

    @intrinsic
    def full_fence(_typing_context: Any) -> Any:
        """Keep later loads from moving before earlier stores."""

        def codegen(context: Any, builder: Any, _signature: Any, _args: Any) -> Any:
            builder.fence("seq_cst")
            return context.get_dummy_value()

        return types.none(), codegen

    @intrinsic
    def spin_hint(_typing_context: Any) -> Any:
        """Tell the processor that this is a spin loop."""

        def codegen(context: Any, builder: Any, _signature: Any, _args: Any) -> Any:
            nothing, hint = cgutils.ir.VoidType(), cgutils.ir.IntType(32)
            if TARGET.machine == "x86_64":
                kind = cgutils.ir.FunctionType(nothing, [])
                name, operands = "llvm.x86.sse2.pause", []
            elif TARGET.machine == "aarch64":
                kind = cgutils.ir.FunctionType(nothing, [hint])
                name, operands = "llvm.aarch64.hint", [hint(_AARCH64_YIELD)]
            else:
                return context.get_dummy_value()
            builder.call(cgutils.get_or_insert_function(builder.module, kind, name), operands)
            return context.get_dummy_value()

        return types.none(), codegen

    @intrinsic
    def prefetch(_typing_context: Any, _address: Any) -> Any:
        """Fetch the line at any address into L2, which allows more pending fetches than L1."""

        def codegen(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
            pointer = builder.inttoptr(args[0], cgutils.voidptr_t)
            flag = cgutils.ir.IntType(32)
            kind = cgutils.ir.FunctionType(cgutils.ir.VoidType(), [pointer.type, flag, flag, flag])
            function = cgutils.get_or_insert_function(
                builder.module, kind, "llvm.prefetch." + _POINTER_SUFFIX
            )
            read, keep, data = (flag(value) for value in (0, 2, 1))
            builder.call(function, [pointer, read, keep, data])
            return context.get_dummy_value()

        return types.none(types.int64), codegen

    _POINTER_SUFFIX = "p0" if str(cgutils.voidptr_t) == "ptr" else "p0i8"

else:
    _one_at_a_time = threading.Lock()

    def _word(address: Address[Any]) -> ctypes.c_int64:
        return ctypes.c_int64.from_address(int(address))

    def load_acquire(address: Address[Any]) -> int:
        """Load a word."""
        return _word(address).value

    def store_release(address: Address[Any], value: int) -> None:
        """Store a word."""
        _word(address).value = int(value)

    def fetch_add(address: Address[Any], value: int) -> int:
        """Add to a word under a lock; return the old value."""
        # Between reading and writing the interpreter may let another thread run.
        with _one_at_a_time:
            word = _word(address)
            before = word.value
            word.value = before + int(value)
        return before

    def full_fence() -> None:
        """The interpreter reorders nothing."""

    def spin_hint() -> None:
        """Do nothing in plain Python."""

    def prefetch(address: Address[Any]) -> None:
        """Do nothing in plain Python."""
