"""The formats of elements and of their quantised codes, and the passes over a tensor."""

from __future__ import annotations

from itertools import product
from typing import NamedTuple


class NumberFormat(NamedTuple):
    """A float with sign, exponent and mantissa, or an integer if it has no mantissa."""

    bits: int
    largest: float
    overflow: int
    """The first bit pattern after the largest number: infinity if the format has one."""
    nan: int
    mantissa_bits: int = 0
    bias: int = 0


BFLOAT16 = NumberFormat(16, 255 * 2.0**120, 0x7F80, 0x7FC0, 7, 127)
FLOAT16 = NumberFormat(16, 65504, 0x7C00, 0x7E00, 10, 15)
ELEMENTS = {"bfloat16": BFLOAT16, "float16": FLOAT16}
CODES = {
    "fp8-e4m3": NumberFormat(8, 448, 0x7F, 0x7F, 3, 7),
    "fp8-e5m2": NumberFormat(8, 57344, 0x7C, 0x7E, 2, 15),
    "int8": NumberFormat(8, 127, 0x80, 0x80),
    "int4": NumberFormat(4, 7, 0x8, 0x8),
}
LANES = 32
"""The elements of one vector. An array of peaks or scales has so many spare entries."""
PEAKS = 1 << 15
"""The bit patterns of a magnitude. A table of scales has an entry for each."""
FIND_PEAKS, ENCODE, DECODE = "find peaks", "encode", "decode"


class TensorPass(NamedTuple):
    """One pass over the rows of a tensor. A scale belongs to a row, or to a column."""

    action: str
    dtype: str
    by_column: bool
    algorithm: str = "int8"
    """FIND_PEAKS does not depend on it, and keeps the default."""


PASSES = (
    *(TensorPass(FIND_PEAKS, *rest) for rest in product(ELEMENTS, (False, True))),
    *(TensorPass(*each) for each in product((ENCODE, DECODE), ELEMENTS, (False, True), CODES)),
)
