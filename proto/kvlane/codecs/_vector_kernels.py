"""The arithmetic of quantisation on one vector, as LLVM IR.

numba widens integers to 64 bits and leaves the vector length to LLVM, so these are written out.
Only the product with the factor and the conversion of its result round, both to nearest even.
No restored value lies halfway between two bfloat16, so that conversion needs no rule for ties.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from llvmlite import ir
from numba.core import cgutils

from kvlane.codecs.number_formats import BFLOAT16, FLOAT16, LANES, NumberFormat

I8, I16, I32 = (ir.VectorType(ir.IntType(bits), LANES) for bits in (8, 16, 32))
F16, F32 = ir.VectorType(ir.HalfType(), LANES), ir.VectorType(ir.FloatType(), LANES)
_MANTISSA_BITS, _BIAS, _EXPONENT = 23, 127, 0x7F800000
"""The layout of a float32."""
_AVX_ROUND = "llvm.x86.avx.cvt.ps2dq.256"
_WHOLE = 1.5 * 2**23
"""A sum with this float32 has the other term, rounded to an integer, in its lowest bits."""


def _bits_of(value: float) -> int:
    return int(np.float32(value).view(np.uint32))


class VectorEmitter:
    """Emits operations on vectors. A Python number stands for that number in every lane."""

    def __init__(self, builder: Any, triple: str, processor: str, features: str) -> None:
        self.builder = builder
        by_level = processor in ("x86-64-v3", "x86-64-v4") and not features
        self._has_avx = by_level or {"+avx", "+f16c"} <= set(features.split(","))
        # For other targets LLVM calls a library, which the process may lack.
        self._converts_halves = self._has_avx or triple.startswith("aarch64")

    def load(self, address: Any, kind: Any) -> Any:
        """Load from any alignment."""
        return self.builder.load(self.builder.inttoptr(address, kind.as_pointer()), align=1)

    def store(self, address: Any, value: Any) -> None:
        """Store at any alignment."""
        self.builder.store(value, self.builder.inttoptr(address, value.type.as_pointer()), align=1)

    def chain(self, value: Any, **operands: Any) -> Any:
        """Apply instructions in turn: ``chain(x, zext=I32, shl=16)``."""
        for name, operand in operands.items():
            if isinstance(operand, int | float):
                operand = value.type(operand)
            if name in ("umin", "umax", "smin", "smax"):
                value = self._call(name, value.type, value, operand)
            elif name in ("above", "equals"):
                value = self.builder.icmp_signed(">" if name == "above" else "==", value, operand)
            else:
                value = getattr(self.builder, name)(value, operand)
        return value

    def _call(self, name: str, returns: Any, *arguments: Any) -> Any:
        kind = arguments[0].type
        is_vector = isinstance(kind, ir.VectorType)
        suffix = f"v{kind.count}{kind.element.intrinsic_name}" if is_vector else kind.intrinsic_name
        signature = ir.FunctionType(returns, [kind] * len(arguments))
        module = self.builder.module
        function = cgutils.get_or_insert_function(module, signature, f"llvm.{name}.{suffix}")
        return self.builder.call(function, arguments)

    def shuffle(self, first: Any, second: Any, lanes: Sequence[int]) -> Any:
        """Pick lanes of two vectors."""
        mask = ir.VectorType(I32.element, len(lanes))(list(lanes))
        return self.builder.shuffle_vector(first, second, mask)

    def gaps(self, elements: Any, form: NumberFormat) -> Any:
        """Return the distance below the largest number; it wraps for infinity and NaN.

        The gap of a gap is the magnitude. x86 finds the least of 16-bit lanes in one instruction.
        """
        return self.builder.sub(elements.type(form.overflow - 1), self.chain(elements, and_=0x7FFF))

    def least(self, vector: Any) -> Any:
        """Return the least unsigned lane."""
        return self._call("vector.reduce.umin", vector.type.element, vector)

    def encode(self, elements: Any, factors: Any, element: NumberFormat, code: NumberFormat) -> Any:
        """Return the packed codes of 16-bit elements."""
        chain = self.chain
        if not code.mantissa_bits:
            codes = self._integers(chain(self._widen(elements, element), fmul=factors), code)
            return codes if code.bits == 8 else self._pack_nibbles(codes)
        sizes = chain(elements, and_=0x7FFF)
        codes = self._round(chain(self._widen(sizes, element), fmul=factors, bitcast=I32), code)
        if code.nan != code.overflow:
            nan_bit = chain(sizes, above=element.overflow, sext=I8, and_=code.nan)
            codes = chain(codes, or_=nan_bit)
        return chain(elements, lshr=8, trunc=I8, and_=0x80, or_=codes)

    def decode(self, codes: Any, factors: Any, element: NumberFormat, code: NumberFormat) -> Any:
        """Return the 16-bit elements of packed codes."""
        chain = self.chain
        if code.mantissa_bits:
            wide = chain(codes, sext=I16)
            shift = FLOAT16.mantissa_bits - code.mantissa_bits
            halves = chain(wide, shl=shift, and_=0x8000 | 0x7F << shift)
            values = chain(self._widen(halves, FLOAT16), fmul=2.0 ** (FLOAT16.bias - code.bias))
            is_nan = chain(wide, and_=0x7F, above=min(code.overflow, code.nan - 1))
            nan = chain(wide, and_=0x8000, or_=element.nan)
        else:
            codes = codes if code.bits == 8 else self._unpack_nibbles(codes)
            values = chain(codes, sitofp=F32)
            is_nan, nan = chain(codes, equals=-code.nan), I16(0x8000 | element.nan)
        elements = self._narrow(chain(values, fmul=factors), element)
        if code.mantissa_bits:  # a finite element that was rounded up must not become infinite
            most = chain(wide, and_=0x7F, equals=code.overflow, zext=I16, add=element.overflow - 1)
            elements = chain(wide, and_=0x8000, or_=chain(elements, and_=0x7FFF, umin=most))
        return self.builder.select(is_nan, nan, elements)

    def encode_normal(
        self, elements: Any, offsets: Any, element: NumberFormat, code: NumberFormat
    ) -> tuple[Any, Any]:
        """Return FP8 codes from 16-bit arithmetic, which is much faster, and whether they hold."""
        chain, dropped = self.chain, element.mantissa_bits - code.mantissa_bits
        sizes = chain(elements, and_=0x7FFF)
        excess = chain(offsets, sub=(1 << dropped - 1) - 1)
        rounded = chain(sizes, lshr=dropped, and_=1, add=sizes, sub=excess, ashr=dropped)
        codes = chain(elements, lshr=8, and_=0x80, or_=rounded, trunc=I8)
        return codes, self._are_normal(sizes, offsets, element, code)

    def decode_normal(
        self, codes: Any, offsets: Any, element: NumberFormat, code: NumberFormat
    ) -> tuple[Any, Any]:
        """Return the elements of FP8 codes from 16-bit arithmetic, and whether they hold."""
        wide, dropped = self.chain(codes, sext=I16), element.mantissa_bits - code.mantissa_bits
        sizes = self.chain(wide, and_=0x7F, shl=dropped, add=offsets)
        elements = self.chain(wide, and_=0x8000, or_=sizes)
        return elements, self._are_normal(sizes, offsets, element, code)

    def _are_normal(
        self, sizes: Any, offsets: Any, element: NumberFormat, code: NumberFormat
    ) -> Any:
        """Tell whether all magnitudes are normal numbers, both as elements and as codes."""
        chain, top = self.chain, code.overflow - 1 << element.mantissa_bits - code.mantissa_bits
        least = chain(offsets, smax=0, add=1 << element.mantissa_bits)
        most = chain(offsets, add=top, smin=element.overflow - 1)
        is_outside = self.builder.or_(chain(least, above=sizes), chain(sizes, above=most))
        return chain(is_outside, bitcast=ir.IntType(LANES), equals=0)

    def powers(self, offsets: Any, element: NumberFormat, code: NumberFormat, sign: int) -> Any:
        """Return the scales of FP8 offsets as float32, or with ``sign`` -1 their reciprocals."""
        exponents = self.chain(offsets, ashr=element.mantissa_bits, add=code.bias - element.bias)
        return self.chain(exponents, mul=sign, add=_BIAS, zext=I32, shl=_MANTISSA_BITS, bitcast=F32)

    def _integers(self, values: Any, code: NumberFormat) -> Any:
        """Round values that are within the code's range, or are not finite."""
        if not self._has_avx:
            # Read as unsigned, NaN and both infinities are above every finite sum.
            most = _bits_of(_WHOLE) + code.nan
            return self.chain(values, fadd=_WHOLE, bitcast=I32, umin=most, trunc=I8)
        # This instruction turns NaN and both infinities into the least integer.
        parts = [self.shuffle(values, values, range(at, at + 8)) for at in range(0, LANES, 8)]
        signature = ir.FunctionType(ir.VectorType(I32.element, 8), [parts[0].type])
        convert = cgutils.get_or_insert_function(self.builder.module, signature, _AVX_ROUND)
        parts = [self.builder.call(convert, [part]) for part in parts]
        low, high = (self.shuffle(parts[at], parts[at + 1], range(16)) for at in (0, 2))
        codes = self.chain(self.shuffle(low, high, range(LANES)), smax=-128, smin=127, trunc=I8)
        return self.chain(codes, smax=-code.nan)

    def _pack_nibbles(self, codes: Any) -> Any:
        pairs = self.chain(codes, and_=15, bitcast=ir.VectorType(I16.element, LANES // 2))
        return self.chain(pairs, lshr=4, or_=pairs, trunc=ir.VectorType(I8.element, LANES // 2))

    def _unpack_nibbles(self, packed: Any) -> Any:
        pairs = self.chain(packed, zext=ir.VectorType(I16.element, LANES // 2), shl=4)
        return self.chain(pairs, shl=4, or_=pairs, bitcast=I8, ashr=4)

    def _widen(self, elements: Any, form: NumberFormat) -> Any:
        """Convert 16-bit floats to float32."""
        chain, select = self.chain, self.builder.select
        if form is BFLOAT16:
            return chain(elements, zext=I32, shl=16, bitcast=F32)
        if self._converts_halves:
            return chain(elements, bitcast=F16, fpext=F32)
        sizes = chain(elements, and_=0x7FFF, zext=I32)
        normal = chain(sizes, shl=13, add=_BIAS - form.bias << _MANTISSA_BITS)
        subnormal = chain(sizes, sitofp=F32, fmul=2.0**-24, bitcast=I32)
        bits = select(chain(sizes, above=0x3FF), normal, subnormal)
        bits = select(chain(sizes, above=form.overflow - 1), chain(bits, or_=_EXPONENT), bits)
        return chain(elements, and_=0x8000, zext=I32, shl=16, or_=bits, bitcast=F32)

    def _narrow(self, values: Any, form: NumberFormat) -> Any:
        """Convert float32 to 16-bit floats. The caller replaces the lanes that are NaN."""
        chain, bits = self.chain, self.chain(values, bitcast=I32)
        if form is BFLOAT16:
            return chain(bits, add=0x8000, lshr=16, trunc=I16)
        if self._converts_halves:
            return chain(values, fptrunc=F16, bitcast=I16)
        sizes = self._round(chain(bits, and_=0x7FFFFFFF), form)
        return chain(bits, lshr=16, trunc=I16, and_=0x8000, or_=sizes)

    def _round(self, sizes: Any, form: NumberFormat) -> Any:
        """Round the bits of float32 magnitudes to ``form``; NaN gives its overflow.

        A sum with the right power of two has the rounded digits in its lowest bits.
        """
        chain, dropped = self.chain, _MANTISSA_BITS - form.mantissa_bits
        least_exponent = _BIAS + 1 - form.bias
        sizes = chain(sizes, umin=_bits_of(form.largest) + (1 << dropped))
        power = chain(sizes, and_=_EXPONENT, umax=least_exponent << _MANTISSA_BITS, bitcast=F32)
        # The product is exact, so the sum is the same with and without a fused instruction.
        terms = (power, F32(2.0**dropped), chain(sizes, bitcast=F32))
        sums = chain(self._call("fmuladd", F32, *terms), bitcast=I32)
        excess = (least_exponent + dropped << form.mantissa_bits) % (1 << form.bits)
        return chain(sums, lshr=dropped, add=sums, trunc=I8 if form.bits == 8 else I16, sub=excess)
