"""Quantised tensors: a header, the codes row by row, and a peak for each group or channel.

A row is a group, or one element of every channel. A peak is the largest finite magnitude, in the
tensor's own type; the scale maps it to the largest code. FP8 rounds that scale up to a power of
two, which keeps the relative error and lets most vectors do without float arithmetic.
docs/internals/formats.md has the format, and docs/reference/offload.md its errors.
"""

from __future__ import annotations

import functools
import struct
from collections.abc import Callable
from types import ModuleType
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvlane.codecs import plain_passes
from kvlane.codecs.buffers import Bytes, room
from kvlane.codecs.element_types import QUANTISED_MARK
from kvlane.codecs.number_formats import (
    CODES,
    DECODE,
    ELEMENTS,
    ENCODE,
    FIND_PEAKS,
    LANES,
    PEAKS,
    TensorPass,
)
from kvlane.codecs.steps import ALGORITHMS, DTYPES, Step
from kvlane.errors import CodecError

_HEADER = struct.Struct("<BBBBIQ")
"""Mark, algorithm, dtype, scaling, the elements of a row, and all elements."""
HEADER_BYTES = _HEADER.size
_UNSCALED, BY_GROUP, _BY_CHANNEL = range(3)
_LEAST_PEAK = 2.0**-90
"""Smaller peaks count as this one, so that no result depends on a subnormal float32."""


class _TensorShape(NamedTuple):
    """The sizes that follow from a header."""

    width: int
    peaks: int
    codes_end: int
    nbytes: int


@functools.lru_cache(maxsize=256)
def _shape(algorithm: str, scaling: int, width: int, count: int) -> _TensorShape:
    width, bits = max(min(width or count, count), 1), CODES[algorithm].bits
    rows, rest = divmod(count, width)
    peaks = (0, rows + bool(rest), min(width, count))[scaling]
    codes_end = HEADER_BYTES + rows * ((width * bits + 7) // 8) + (rest * bits + 7) // 8
    return _TensorShape(width, peaks, codes_end, codes_end + 2 * peaks)


def _scaling(step: Step) -> tuple[int, int]:
    if step.channels:
        return _BY_CHANNEL, step.channels
    return BY_GROUP if step.group else _UNSCALED, step.group


def bound(step: Step, nbytes: int) -> int:
    """Return the length of the quantised tensor, or a bound of the restored one."""
    if step.undo:
        return max(nbytes - HEADER_BYTES, 0) * 16 // CODES[step.algorithm].bits
    return _shape(step.algorithm, *_scaling(step), nbytes // 2).nbytes


def apply(step: Step, source: Bytes, out: Bytes) -> int:
    """Quantise any number of 16-bit elements."""
    count, odd = divmod(len(source), 2)
    if odd:
        raise CodecError(f"{len(source)} bytes are not whole 16-bit elements; pass an even length")
    scaling, width = _scaling(step)
    shape = _shape(step.algorithm, scaling, width, count)
    numbers = (QUANTISED_MARK, ALGORITHMS.index(step.algorithm), DTYPES.index(step.dtype))
    _HEADER.pack_into(room(out, shape.nbytes).data, 0, *numbers, scaling, width, count)
    codes, by_column = out[HEADER_BYTES : shape.codes_end], scaling == _BY_CHANNEL
    work = TensorPass(ENCODE, step.dtype, by_column, step.algorithm)
    if scaling == BY_GROUP and (compiled := _compiled()) is not None:
        table, body = scale_table(work)[0], out[HEADER_BYTES : shape.nbytes]
        compiled.quantise_groups(work, source, body, table, shape.width, len(codes))
        return shape.nbytes
    peaks = np.zeros(shape.peaks + LANES, np.uint16)
    if shape.peaks:
        _runner()(TensorPass(FIND_PEAKS, step.dtype, by_column), source, codes, peaks, shape.width)
    peaks = peaks[: shape.peaks]
    out[shape.codes_end : shape.nbytes] = peaks.view(np.uint8)
    _runner()(work, source, codes, _scales(work, peaks), shape.width)
    return shape.nbytes


def undo(step: Step, source: Bytes, out: Bytes) -> int:
    """Restore the elements, in the type that the header names."""
    header = source[:HEADER_BYTES].tobytes().ljust(HEADER_BYTES, b"\0")
    mark, number, dtype, scaling, width, count = _HEADER.unpack(header)
    if (
        (mark, number) != (QUANTISED_MARK, ALGORITHMS.index(step.algorithm))
        or dtype >= len(DTYPES)
        or scaling not in ((BY_GROUP, _BY_CHANNEL) if width else (_UNSCALED,))
        or (shape := _shape(step.algorithm, scaling, width, count)).nbytes != len(source)
    ):
        raise CodecError(
            f"the data is not a whole {step.algorithm} tensor; "
            "pass the output of quantise, and name the same algorithm"
        )
    elements, codes = room(out, 2 * count), source[HEADER_BYTES : shape.codes_end]
    work = TensorPass(DECODE, DTYPES[dtype], scaling == _BY_CHANNEL, step.algorithm)
    scales = _scales(work, source[shape.codes_end :].view(np.uint16))
    _runner()(work, elements, codes, scales, shape.width)
    return len(elements)


def _scales(work: TensorPass, peaks: NDArray[np.uint16]) -> NDArray[Any]:
    """Return the scale of each peak, and spare ones. An unscaled tensor uses the first spare."""
    table, unit = scale_table(work)
    scales = np.empty(len(peaks) + LANES, table.dtype)
    scales[len(peaks) :] = unit
    table.take(peaks, None, scales[: len(peaks)], "clip")
    return scales


@functools.cache
def scale_table(work: TensorPass) -> tuple[NDArray[Any], int]:
    """Return the scale of every peak, and the scale 1, in the form that a pass takes.

    Integers take a float32 factor. FP8 takes an offset: an element's exponent field minus its
    code's, at the place of the element's.
    """
    element, code = ELEMENTS[work.dtype], CODES[work.algorithm]
    peaks = np.maximum(plain_passes.magnitudes(element)[:-1], _LEAST_PEAK)
    peaks = np.pad(peaks, (0, PEAKS - len(peaks)), "edge")  # only damage makes a peak infinite
    if not code.mantissa_bits:
        factors = code.largest / peaks if work.action == ENCODE else peaks / code.largest
        return factors.astype(np.float32), 1
    fractions, exponents = np.frexp(np.maximum(peaks, 2.0 ** (1 - element.bias)) / code.largest)
    unit = element.bias - code.bias << element.mantissa_bits
    return (unit + (exponents - (fractions == 0.5) << element.mantissa_bits)).astype(np.int16), unit


@functools.cache
def _compiled() -> ModuleType | None:
    from kvlane.codecs import _pass_kernels
    from kvlane.kernels.jit import JIT_ENABLED

    return _pass_kernels if JIT_ENABLED else None


@functools.cache
def _runner() -> Callable[[TensorPass, Bytes, Bytes, NDArray[Any], int], None]:
    run_pass: Callable[..., None] = (_compiled() or plain_passes).run_pass
    return run_pass
