"""Copy bytes and compute their CRC-32 in one pass, so that the sum costs no time beside the copy.

Processors with VPCLMULQDQ fold the bytes while they are in registers, by carry-less
multiplication, and libdeflate reduces the last 128 bytes. Other processors copy and sum by turns.
Either way the sum is that of the bytes written, even if the source changes meanwhile.
"""

from __future__ import annotations

from typing import Any

import llvmlite.binding as llvm
import numpy as np
from llvmlite import ir
from numba import types
from numba.extending import intrinsic

from kvlane.kernels.jit import JIT_ENABLED, as_int, kernel
from kvlane.kernels.jit.origin import host_features
from kvlane.kernels.jit.target import TARGET
from kvlane.kernels.native.atomics import prefetch
from kvlane.kernels.native.rawmem import copy, copy_past_cache, crc32, stack_bytes, words_at
from kvlane.kernels.native.records import Address

_FOLD_BYTES = 128
_STRIDE_BYTES = 16 << 10
"""Without folding, a piece of this size is summed while it is in the first cache."""
_AHEAD_BYTES = 2048
"""Distance of prefetches; the processor's own prefetcher stops at the end of each page."""
_LINE_MASK = 63
_ONES = 0xFFFFFFFF


def _factor(exponent: int) -> int:
    """x^exponent modulo the CRC's polynomial, in the reflected form that folding multiplies by."""
    value = 1 << 31
    for _ in range(exponent):
        value = value >> 1 ^ (0xEDB88320 if value & 1 else 0)
    return value << 1


FOLDING = np.array([_factor(8 * _FOLD_BYTES + 32), _factor(8 * _FOLD_BYTES - 32), 0], np.int64)
"""Both factors, then 1 if this processor can fold. Shipped kernels read that when they run."""
FOLDING[2] = JIT_ENABLED and {"avx2", "vpclmulqdq"} <= host_features()
_FOLDING_WORDS = len(FOLDING)
_SYMBOL = "kvlane_crc_folding"
llvm.add_symbol(_SYMBOL, FOLDING.ctypes.data)


def _loop_text(store: str) -> str:
    """The loop; its operands are destination, source, length, seed, remainder and ``FOLDING``."""

    def four(text: str) -> str:
        return "".join(text.format(x=f"%ymm{n}", at=32 * n, store=store) for n in range(4))

    return (
        four("vmovdqu {at}($1), {x}; {store} {x}, {at}($0);")
        + "vbroadcasti128 ($5), %ymm4; vmovq $3, %xmm5; vpxor %ymm5, %ymm0, %ymm0;"
        + f"mov $${_FOLD_BYTES}, %eax; 1:"
        + f"prefetcht0 {_AHEAD_BYTES}($1,%rax); prefetcht0 {_AHEAD_BYTES + 64}($1,%rax);"
        + four(
            "vmovdqu {at}($1,%rax), %ymm5; {store} %ymm5, {at}($0,%rax);"
            "vpclmulqdq $$0, %ymm4, {x}, %ymm6; vpclmulqdq $$17, %ymm4, {x}, {x};"
            "vpxor %ymm5, %ymm6, %ymm6; vpxor %ymm6, {x}, {x};"
        )
        + f"add $${_FOLD_BYTES}, %rax; cmp $2, %rax; jb 1b;"
        + four("vmovdqu {x}, {at}($4);")
        + "vzeroupper"
    )


def _folding_loop(store: str) -> Any:
    changed = ("rax", "memory", "flags", *(f"xmm{n}" for n in range(16)))
    constraints = "r," * 6 + ",".join(f"~{{{name}}}" for name in changed)

    def codegen(context: Any, builder: Any, _signature: Any, args: Any) -> Any:
        if TARGET.machine == "x86_64":
            llvm.initialize_native_asmparser()
            kind = ir.FunctionType(ir.VoidType(), [ir.IntType(64)] * 6)
            operands = [builder.extract_value(args[0], index) for index in range(6)]
            builder.asm(kind, _loop_text(store), constraints, operands, side_effect=True)
        return context.get_dummy_value()

    def fold(_typing_context: Any, _operands: Any) -> Any:
        return types.none(types.UniTuple(types.int64, 6)), codegen

    return intrinsic(fold)


def _symbol_address(_typing_context: Any) -> Any:
    def codegen(_context: Any, builder: Any, _signature: Any, _args: Any) -> Any:
        word = ir.IntType(64)
        table = ir.GlobalVariable(builder.module, ir.ArrayType(word, _FOLDING_WORDS), _SYMBOL)
        return builder.ptrtoint(table, word)

    return types.int64(), codegen


_fold_into_cache, _fold_past_cache = _folding_loop("vmovdqu"), _folding_loop("vmovntdq")
_folding: Any = intrinsic(_symbol_address) if JIT_ENABLED else lambda: FOLDING.ctypes.data


@kernel
def _by_turns(
    crc: int, destination: Address[bytes], source: Address[bytes], length: int, past_cache: bool
) -> int:
    buffer = stack_bytes(_STRIDE_BYTES)
    for done in range(0, length, _STRIDE_BYTES):
        nbytes = min(_STRIDE_BYTES, length - done)
        summed: Any = as_int(buffer.ctypes.data) if past_cache else destination + done
        copy(summed, source + done, nbytes)
        for ahead in range(0, min(nbytes, 2 * _AHEAD_BYTES), _LINE_MASK + 1):
            prefetch(source + done + nbytes + ahead)
        crc = crc32(crc, summed, nbytes)
        if past_cache:
            copy_past_cache(destination + done, summed, nbytes)
    return crc


@kernel
def copy_and_sum(
    crc: int, destination: Address[bytes], source: Address[bytes], length: int, past_cache: bool
) -> int:
    """Copy between ranges that do not overlap, and return ``crc`` continued over the bytes.

    With ``past_cache``, other threads see the bytes only after ``full_fence``.
    """
    folding = _folding()
    if length < 4 * _FOLD_BYTES or words_at(folding, _FOLDING_WORDS)[2] == 0:
        return _by_turns(crc, destination, source, length, past_cache)
    head = -destination & _LINE_MASK if past_cache else 0
    end = length - (length - head) % _FOLD_BYTES
    seed = _by_turns(crc, destination, source, head, False) ^ _ONES
    remainder = stack_bytes(_FOLD_BYTES)
    at: Any = as_int(remainder.ctypes.data)
    operands = (destination + head, source + head, end - head, seed, at, folding)
    if past_cache:
        _fold_past_cache(operands)
    else:
        _fold_into_cache(operands)
    crc = crc32(_ONES, at, _FOLD_BYTES)
    return _by_turns(crc, destination + end, source + end, length - end, False)
