"""The compiled passes of quantisation. The entries serve all formats, and take addresses."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np
from llvmlite import ir
from numba import types
from numba.core import cgutils
from numba.extending import intrinsic
from numpy.typing import NDArray

from kvlane.codecs._vector_kernels import F32, I8, I16, VectorEmitter
from kvlane.codecs.buffers import Bytes, address_of
from kvlane.codecs.number_formats import (
    CODES,
    DECODE,
    ELEMENTS,
    ENCODE,
    FIND_PEAKS,
    LANES,
    PASSES,
    PEAKS,
    TensorPass,
)
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.jit.target import TARGET
from kvlane.kernels.native.rawmem import array_accessor, copy, stack_bytes
from kvlane.kernels.native.records import Address

_NUMBERS = {work: number for number, work in enumerate(PASSES)}
_FIRST_ENCODE, _FIRST_DECODE = map([work.action for work in PASSES].index, (ENCODE, DECODE))
_BY_COLUMN = sum(work.by_column << number for work, number in _NUMBERS.items())
_VECTOR_BYTES = 2 * LANES
_ELEMENTS_AT_ONCE, _GROUPS_AT_ONCE = 4096, 256
_SCALES_BYTES = 4 * _GROUPS_AT_ONCE
_halves_at, _singles_at = array_accessor(np.dtype(np.uint16)), array_accessor(np.dtype(np.uint32))


def _emit_peaks(emit: VectorEmitter, work: TensorPass, args: Any, row: Any) -> None:
    """Emit the loop that raises peaks to the finite magnitudes of one row."""
    builder, chain, form = emit.builder, emit.chain, ELEMENTS[work.dtype]
    elements, _codes, peaks, vectors = args

    def raise_peaks(address: Any, gaps: Any) -> None:
        known = emit.gaps(emit.load(address, gaps.type), form)
        emit.store(address, emit.gaps(chain(known, umin=gaps), form))

    least = cgutils.alloca_once_value(builder, I16(0xFFFF))
    with cgutils.for_range(builder, vectors) as column:
        vector = chain(row, mul=vectors, add=column.index)
        gaps = emit.gaps(emit.load(chain(vector, mul=_VECTOR_BYTES, add=elements), I16), form)
        if work.by_column:
            raise_peaks(chain(column.index, mul=_VECTOR_BYTES, add=peaks), gaps)
        else:
            builder.store(chain(builder.load(least), umin=gaps), least)
    if not work.by_column:
        raise_peaks(chain(row, mul=2, add=peaks), emit.least(builder.load(least)))


def _emit_vector(emit: VectorEmitter, work: TensorPass, given: Any, scales: Any, to: Any) -> None:
    """Emit the code that encodes or decodes one vector, and stores it."""
    element, code, encodes = ELEMENTS[work.dtype], CODES[work.algorithm], work.action == ENCODE
    convert = emit.encode if encodes else emit.decode
    if not code.mantissa_bits:
        emit.store(to, convert(given, scales, element, code))
        return
    convert_normal = emit.encode_normal if encodes else emit.decode_normal
    result, holds = convert_normal(given, scales, element, code)
    emit.store(to, result)
    with emit.builder.if_then(emit.builder.not_(holds), likely=False):
        factors = emit.powers(scales, element, code, -1 if encodes else 1)
        emit.store(to, convert(given, factors, element, code))


def _emit_conversion(emit: VectorEmitter, work: TensorPass, args: Any, row: Any) -> None:
    """Emit the loop that encodes or decodes one row."""
    chain, code = emit.chain, CODES[work.algorithm]
    elements, codes, scales_at, vectors = args
    packed = ir.VectorType(I8.element, LANES * code.bits // 8)
    kind, size = (I16, 2) if code.mantissa_bits else (F32, 4)
    if not work.by_column:
        scale = emit.load(chain(row, mul=size, add=scales_at), ir.VectorType(kind.element, 1))
        scales = emit.shuffle(scale, scale, [0] * LANES)
    with cgutils.for_range(emit.builder, vectors) as column:
        vector = chain(row, mul=vectors, add=column.index)
        elements_at = chain(vector, mul=_VECTOR_BYTES, add=elements)
        codes_at = chain(vector, mul=packed.count, add=codes)
        if work.by_column:
            scales = emit.load(chain(column.index, mul=size * LANES, add=scales_at), kind)
        if work.action == ENCODE:
            _emit_vector(emit, work, emit.load(elements_at, I16), scales, codes_at)
        else:
            _emit_vector(emit, work, emit.load(codes_at, packed), scales, elements_at)


@intrinsic  # type: ignore[untyped-decorator]
def _whole_vectors(
    _typing_context: Any,
    _number: Any,
    _rows: Any,
    _elements: Any,
    _codes: Any,
    _scales: Any,
    _vectors: Any,
) -> Any:
    """Run the pass with this number over adjacent rows that consist of whole vectors."""

    def codegen(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        emit = VectorEmitter(builder, *TARGET.described(context.codegen()))
        end = builder.append_basic_block()
        switch = builder.switch(args[0], end)
        for number, work in enumerate(PASSES):
            builder.position_at_end(builder.append_basic_block())
            switch.add_case(number, builder.block)
            emit_row = _emit_peaks if work.action == FIND_PEAKS else _emit_conversion
            with cgutils.for_range(builder, args[1]) as row:
                emit_row(emit, work, args[2:], row.index)
            builder.branch(end)
        builder.position_at_end(end)
        return context.get_dummy_value()

    return types.none(*[types.int64] * 6), codegen


@kernel
def _rows(number: int, rows: int, elements: int, codes: int, scales: int, vectors: int) -> None:
    """Hold the only copy of the loops."""
    _whole_vectors(number, rows, elements, codes, scales, vectors)


@kernel
def _tail(number: int, elements: int, codes: int, scales: int, count: int, bits: int) -> None:
    """Run a pass over less than a vector, through a copy that is padded with zeros."""
    padded = stack_bytes(_VECTOR_BYTES)
    for at in range(_VECTOR_BYTES):
        padded[at] = 0
    address: Any = as_int(padded.ctypes.data)
    code_bytes = (count * bits + 7) // 8
    if number >= _FIRST_DECODE:
        copy(address, Address(codes), code_bytes)
    else:
        copy(address, Address(elements), 2 * count)
    _rows(number, 1, address, address, scales, 1)
    if number >= _FIRST_DECODE:
        copy(Address(elements), address, 2 * count)
    elif number >= _FIRST_ENCODE:
        copy(Address(codes), address, code_bytes)


@kernel
def walk(
    number: int,
    elements: int,
    codes: int,
    scales: int,
    count: int,
    width: int,
    bits: int,
    scale_bytes: int,
) -> None:
    """Run a pass over ``count`` elements in rows of ``width``; the last row may be short."""
    by_column = _BY_COLUMN >> number & 1
    while count > 0:
        width = width if width < count else count
        rest = width % LANES
        whole, rows = width - rest, 1 if rest else count // width
        _rows(number, rows, elements, codes, scales, whole // LANES)
        if rest:
            scale = scales + (whole * scale_bytes if by_column else 0)
            _tail(number, elements + 2 * whole, codes + whole * bits // 8, scale, rest, bits)
        count -= rows * width
        elements += 2 * rows * width
        codes += rows * ((width * bits + 7) // 8)
        scales += 0 if by_column else rows * scale_bytes


@kernel
def walk_groups(
    passes: tuple[int, int, int, int],
    elements: int,
    codes: int,
    peaks: int,
    table: int,
    count: int,
    width: int,
) -> None:
    """Find the peaks of a few groups and encode them while they are in the first cache, or decode.

    ``passes`` has the numbers of both passes, a code's bits and a scale's bytes.
    """
    find, convert, bits, scale_bytes = passes
    scales = stack_bytes(_SCALES_BYTES)
    scales_at: Any = as_int(scales.ctypes.data)
    rows = min(max(_ELEMENTS_AT_ONCE // width, 1), _GROUPS_AT_ONCE)
    while count > 0:
        part = min(rows * width, count)
        found = _halves_at(Address(peaks), (part + width - 1) // width)
        if convert < _FIRST_DECODE:
            for row in range(len(found)):
                found[row] = 0
            walk(find, elements, codes, peaks, part, width, bits, as_int(2))
        for row in range(len(found)):
            peak = min(as_int(found[row]), PEAKS - 1)  # a stored one may have any bits
            if scale_bytes == 2:
                _halves_at(scales_at, rows)[row] = _halves_at(Address(table), PEAKS)[peak]
            else:
                _singles_at(scales_at, rows)[row] = _singles_at(Address(table), PEAKS)[peak]
        walk(convert, elements, codes, scales_at, part, width, bits, scale_bytes)
        count, elements, peaks = count - part, elements + 2 * part, peaks + 2 * rows
        codes += rows * ((width * bits + 7) // 8)


def quantise_groups(
    work: TensorPass, tensor: Bytes, out: Bytes, table: NDArray[Any], width: int, peaks_at: int
) -> None:
    """Do what FIND_PEAKS and ENCODE do for groups. ``out`` gets the codes, then the peaks."""
    passes, table_at = group_passes(work, table.itemsize), address_of(table)
    codes = address_of(out)
    walk_groups(
        passes, address_of(tensor), codes, codes + peaks_at, table_at, len(tensor) // 2, width
    )


@functools.cache
def group_passes(work: TensorPass, scale_bytes: int) -> tuple[int, int, int, int]:
    """Return the first argument of ``walk_groups``."""
    find = _NUMBERS[TensorPass(FIND_PEAKS, work.dtype, False)]
    return find, _NUMBERS[work], CODES[work.algorithm].bits, scale_bytes


def run_pass(
    work: TensorPass, tensor: Bytes, codes: Bytes, scales: NDArray[Any], width: int
) -> None:
    """Do what ``plain_passes.run_pass`` does. The caller has checked the sizes."""
    addresses = (address_of(tensor), address_of(codes), address_of(scales))
    bits = CODES[work.algorithm].bits
    walk(_NUMBERS[work], *addresses, len(tensor) // 2, width, bits, scales.itemsize)
