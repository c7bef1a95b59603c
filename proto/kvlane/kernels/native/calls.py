"""Function pointers for kernels. Each function takes four 64-bit integers and returns one.

A NIC or an eviction policy is a table of such addresses, like ``ibv_context`` in libibverbs. A loop
that uses the table is compiled once and does not return to Python for a call.
"""

from __future__ import annotations

import ctypes
import functools
from typing import TYPE_CHECKING, Any

from numba import types
from numba.core import cgutils
from numba.extending import intrinsic

from kvlane.kernels.jit import JIT_ENABLED
from kvlane.kernels.jit.dispatch import Entry, Kernel
from kvlane.kernels.native.records import Address, Function

PROTOTYPE = ctypes.CFUNCTYPE(
    ctypes.c_int64, ctypes.c_int64, ctypes.c_int64, ctypes.c_int64, ctypes.c_int64
)
"""The ctypes signature of these functions. A Python function behind it runs with the GIL."""


class Exported:
    """A kernel with an address. It is compiled when the address is first read."""

    def __init__(self, function: Function) -> None:
        self._entry = entry_by_address(function) if JIT_ENABLED else None
        self._interpreted = None if JIT_ENABLED else PROTOTYPE(function)

    @functools.cached_property
    def address(self) -> Address[Function]:
        """Address of the machine code; valid as long as the process lives."""
        if self._entry is not None:
            return Address(self._entry.load()[0])
        assert self._interpreted is not None
        return Address(ctypes.cast(self._interpreted, ctypes.c_void_p).value or 0)


def entry_by_address(function: Function) -> Entry:
    """The entry through which compiled code calls ``function``."""
    return Entry(Kernel(function), (types.int64,) * 4, types.int64, by_address=True)


def exported(function: Function) -> Exported:
    """Give a function of a kernel module an address; it may call kernels and nothing else."""
    return Exported(function)


if not TYPE_CHECKING and JIT_ENABLED:

    def _emit_call(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        word = context.get_value_type(types.int64)
        kind = cgutils.ir.FunctionType(word, [word] * (len(args) - 1)).as_pointer()
        return builder.call(builder.inttoptr(args[0], kind), args[1:])

    @intrinsic
    def call(
        _typing_context: Any, _address: Any, _first: Any, _second: Any, _third: Any, _fourth: Any
    ) -> Any:
        """Call the function at an address with four integers."""
        return types.int64(*(types.int64,) * 5), _emit_call

    @intrinsic
    def call_five(
        _typing_context: Any, _address: Any, _a: Any, _b: Any, _c: Any, _d: Any, _e: Any
    ) -> Any:
        """Call the function at an address with five integers."""
        return types.int64(*(types.int64,) * 6), _emit_call

    @intrinsic
    def call_seven(
        _typing: Any, _address: Any, _a: Any, _b: Any, _c: Any, _d: Any, _e: Any, _f: Any, _g: Any
    ) -> Any:
        """Call the function at an address with seven integers. It may take fewer."""
        return types.int64(*(types.int64,) * 8), _emit_call

else:

    def call(address: Address[Function], first: int, second: int, third: int, fourth: int) -> int:
        """Call the function at an address with four integers."""
        result: int = PROTOTYPE(int(address))(int(first), int(second), int(third), int(fourth))
        return result

    def call_five(address: Address[Function], *arguments: int) -> int:
        """Call the function at an address with five integers."""
        return int(ctypes.CFUNCTYPE(*[ctypes.c_int64] * 6)(int(address))(*map(int, arguments)))

    def call_seven(address: Address[Function], *arguments: int) -> int:
        """Call the function at an address with seven integers. It may take fewer."""
        return int(ctypes.CFUNCTYPE(*[ctypes.c_int64] * 8)(int(address))(*map(int, arguments)))


class Callbacks:
    """Python functions that kernels can call. If one raises, the call returns -1 and the first
    exception is saved, because exceptions cannot cross compiled code."""

    def __init__(self) -> None:
        self._entries: list[Any] = []
        self._fault: BaseException | None = None

    def add(self, function: Function) -> Address[Function]:
        """The address of a function, valid as long as this object lives."""

        def entry(first: int, second: int, third: int, fourth: int) -> int:
            try:
                return function(first, second, third, fourth)
            except BaseException as error:
                self._fault = self._fault or error
                return -1

        self._entries.append(PROTOTYPE(entry))
        return Address(ctypes.cast(self._entries[-1], ctypes.c_void_p).value or 0)

    def take_fault(self) -> BaseException | None:
        """Return and clear the saved exception."""
        fault, self._fault = self._fault, None
        return fault
