"""Memory by address, for kernels: copy, checksum, records, and ordered loads and stores.

An RDMA NIC is handed addresses, not objects. These few functions are the only way in
which kernels turn an address into bytes; the caller has checked the range.
"""

from __future__ import annotations

import ctypes
import inspect
from collections.abc import Callable
from typing import Any

import numpy as np
from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic
from numba.np.arrayobj import get_itemsize, make_array, populate_array
from numpy.typing import NDArray

from kvlane.errors import ConfigError
from kvlane.kernels.jit import JIT_ENABLED, as_int, external, kernel
from kvlane.kernels.native.records import Address, Records, dtype_of
from kvlane.kernels.native.symbols import address_in

_LINE_BYTES = 64
_memmove = external("memmove", types.int64(types.int64, types.int64, types.int64))


def _emit_array(context: Any, builder: Any, array_type: Any, memory: Any, length: Any) -> Any:
    """Emit an array of ``length`` elements over memory that it does not own."""
    stride = context.get_constant(types.intp, get_itemsize(context, array_type))
    array = make_array(array_type)(context, builder)
    populate_array(
        array, data=memory, shape=[length], strides=[stride], itemsize=stride, meminfo=None
    )
    return array._getvalue()


@intrinsic  # type: ignore[untyped-decorator]
def _array(_typing_context: Any, _address: Any, _count: Any, dtype: Any) -> Any:
    """The array at an address. numba's ``carray`` would compile a function for each dtype."""
    array_type = types.Array(dtype.dtype, 1, "C")

    def codegen(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        memory = builder.inttoptr(args[0], context.get_data_type(dtype.dtype).as_pointer())
        return _emit_array(context, builder, array_type, memory, args[1])

    return array_type(types.int64, types.int64, dtype), codegen


def _stack_array(dtype: Any) -> Any:
    """An intrinsic that makes an array of ``dtype`` on the stack of the kernel that calls it."""

    def stack_array(_typing_context: Any, count: Any) -> Any:
        if not isinstance(count, types.IntegerLiteral):
            return None
        array_type = types.Array(dtype, 1, "C")

        def codegen(context: Any, builder: Any, _signature: Any, _args: Any) -> Any:
            element = context.get_data_type(dtype)
            length = context.get_constant(types.intp, count.literal_value)
            memory = cgutils.alloca_once(builder, element, size=length)
            memory.align = _LINE_BYTES
            return _emit_array(context, builder, array_type, memory, length)

        return array_type(count), codegen

    return intrinsic(prefer_literal=True)(stack_array)


if JIT_ENABLED:
    stack_bytes = _stack_array(types.uint8)
    stack_words = _stack_array(types.int64)

    @intrinsic  # type: ignore[untyped-decorator]
    def keep(_typing_context: Any, array: Any) -> Any:
        """Keep an array of this kernel alive until here, because its address is in use.

        numba frees an array after its last mention, even while a call works at its address.
        """

        def codegen(context: Any, _builder: Any, _signature: Any, _args: Any) -> Any:
            return context.get_dummy_value()

        return types.none(array), codegen

else:

    def stack_bytes(count: int) -> Any:
        """Allocate a constant ``count`` of bytes that live until the calling kernel returns. Their
        address is safe to pass on, whereas numba may free an ``np.empty`` early."""
        return np.empty(count, np.uint8)

    def stack_words(count: int) -> Any:
        """Allocate 64-bit words, as ``stack_bytes`` allocates bytes."""
        return np.empty(count, np.int64)

    def keep(array: Any) -> None:
        """Keep an array of this kernel alive until here, because its address is in use."""


@kernel
def copy(destination: Address[Any], source: Address[Any], length: int) -> None:
    """Copy ``length`` bytes between two addresses; the ranges may overlap."""
    if length > 0:
        _memmove(destination, source, length)


@kernel
def copy_elements(target: NDArray[Any], source: NDArray[Any]) -> None:
    """``target[:] = source`` for arrays of one length; numba takes 4 s to compile that form."""
    for i in range(len(target)):
        target[i] = source[i]


@intrinsic  # type: ignore[untyped-decorator]
def _stream_line(_typing_context: Any, _destination: Any, _source: Any) -> Any:
    """Copy 64 bytes to an aligned address with a non-temporal store."""

    def codegen(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        line = ir.VectorType(ir.IntType(64), _LINE_BYTES // 8).as_pointer()
        value = builder.load(builder.inttoptr(args[1], line), align=1)
        stored = builder.store(value, builder.inttoptr(args[0], line), align=_LINE_BYTES)
        once = builder.module.add_metadata([ir.Constant(ir.IntType(32), 1)])
        stored.set_metadata("nontemporal", once)
        return context.get_dummy_value()

    return types.none(types.int64, types.int64), codegen


if JIT_ENABLED:

    @kernel
    def copy_past_cache(destination: Address[Any], source: Address[Any], length: int) -> None:
        """Copy between disjoint ranges without reading or caching the destination.

        Other threads are sure to see the bytes only after ``atomics.full_fence``.
        """
        head = min(-destination & (_LINE_BYTES - 1), length)
        copy(destination, source, head)
        lines_end = head + ((length - head) & ~(_LINE_BYTES - 1))
        for at in range(head, lines_end, _LINE_BYTES):
            _stream_line(destination + at, source + at)
        copy(destination + lines_end, source + lines_end, length - lines_end)

else:

    def copy_past_cache(destination: Address[Any], source: Address[Any], length: int) -> None:
        """Copy normally in plain Python."""
        copy(destination, source, length)


@intrinsic  # type: ignore[untyped-decorator]
def _release(_typing_context: Any) -> Any:
    """Emit a release fence."""

    def codegen(context: Any, builder: Any, _signature: Any, _args: Any) -> Any:
        builder.fence("release")
        return context.get_dummy_value()

    return types.none(), codegen


if JIT_ENABLED:

    @kernel
    def bytes_at(address: Address[Any], length: int) -> Any:
        """The bytes at an address as a ``uint8`` array that owns nothing."""
        return _array(address, length, np.uint8)

    @kernel
    def publish() -> None:
        """A thread that sees a store after this sees all stores before it."""
        _release()

else:

    def bytes_at(address: Address[Any], length: int) -> Any:
        """The bytes at an address as a ``uint8`` array that owns nothing."""
        if length <= 0:
            return np.empty(0, np.uint8)
        memory: Any = (ctypes.c_uint8 * int(length)).from_address(int(address))
        return np.frombuffer(memory, np.uint8)

    def publish() -> None:
        """The interpreter keeps stores in order by itself."""


def int_record(*names: str) -> np.dtype[np.void]:
    """Return a record type whose fields are all signed 64-bit integers."""
    return np.dtype([(name, "i8") for name in names])


def record_accessor(dtype: np.dtype[Any]) -> Callable[[int, int], Any]:
    """A kernel ``(table address, index) -> record`` for a table of ``dtype``.

    The record is a reference: assigning to its fields writes to the table.
    """
    size = dtype.itemsize
    if JIT_ENABLED:

        def record_at(table: int, index: int) -> Any:
            return _array(table + index * size, 1, dtype)[0]

        return kernel(record_at)

    def record_at_plain(table: int, index: int) -> Any:
        memory: Any = (ctypes.c_uint8 * size).from_address(int(table) + int(index) * size)
        return np.frombuffer(memory, dtype).view(np.recarray)[0]

    return record_at_plain


def array_accessor(dtype: np.dtype[Any]) -> Callable[[Address[Any], int], Any]:
    """A kernel ``(address, count) -> array`` over memory that holds ``count`` of ``dtype``."""
    size = dtype.itemsize
    if JIT_ENABLED:

        def array_at(address: int, count: int) -> Any:
            return _array(address, count, dtype)

        return kernel(array_at)

    def array_at_plain(address: int, count: int) -> Any:
        if count <= 0:
            return np.empty(0, dtype)
        memory: Any = (ctypes.c_uint8 * (size * int(count))).from_address(int(address))
        array = np.frombuffer(memory, dtype)
        return array.view(np.recarray) if dtype.names else array

    return array_at_plain


def accessor[T](
    record: type[T], layout: np.dtype[Any] | None = None
) -> Callable[[Address[T], int], T]:
    """Make a kernel ``(table's address, index) -> record`` for a class.

    A format of the wire, a file or C has its own ``layout``; the class names the fields in use.
    """
    return record_accessor(_layout_of(record, layout))


def table_accessor[T](
    record: type[T], layout: np.dtype[Any] | None = None
) -> Callable[[Address[T], int], Records[T]]:
    """Make a kernel ``(address, count) -> array of records`` for a class."""
    return array_accessor(_layout_of(record, layout))


def _layout_of(record: type, layout: np.dtype[Any] | None) -> np.dtype[Any]:
    return dtype_of(record) if layout is None else layout[list(inspect.get_annotations(record))]


words_at: Callable[[Address[int], int], Any] = array_accessor(np.dtype(np.int64))
"""64-bit words at an address."""


CRC32_ADDRESS = address_in("deflate._deflate", "libdeflate_crc32")
if not CRC32_ADDRESS:
    raise ConfigError("libdeflate's CRC-32 cannot be loaded; install the wheel of deflate")
_libdeflate_crc32 = external(
    "kvlane_libdeflate_crc32", types.uint32(types.uint32, types.int64, types.uint64), CRC32_ADDRESS
)


@kernel
def crc32(seed: int, address: Address[Any], length: int) -> int:
    """CRC-32 (zlib's) of ``length`` bytes at ``address``, continued from ``seed``."""
    result: int = as_int(_libdeflate_crc32(np.uint32(seed), address, np.uint64(length)))
    return result
