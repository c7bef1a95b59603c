"""The entropy coding of a block's symbols, by zstd's Huffman coder.

A token's *level* gives its step, in quarters of an octave. Symbols whose channel's spread is a
similar multiple of their token's step form a *run*. Each run is one block of the zstd frame, and so
gets its own Huffman table. Narrow symbols share a byte, since a Huffman code takes a bit at least.

    number of escapes (4) | each token's level (1, signed) | zstd frame
"""

from __future__ import annotations

import struct
import threading

import numpy as np
import zstandard
from numpy.typing import NDArray

from dpu_agent.offload.calibration._row_kernels import pack_symbols, unpack_symbols
from dpu_agent.offload.calibration.tables import Floats
from kvlane.codecs import compression
from kvlane.codecs.buffers import Bytes
from kvlane.codecs.steps import Step
from kvlane.errors import CodecError

Words = NDArray[np.int64]
Levels = NDArray[np.int8]
LARGEST_SYMBOL = 1 << 24
"""float32 has all whole numbers up to this one."""
_COUNT = struct.Struct("<I")
_QUARTERS = np.array([1, 1.1892071, 1.4142135, 1.6817929], np.float32)
_BORDERS = np.array(
    [0.15, 0.25, 0.33, 0.45, 0.6, 0.8, 1.1, 1.5, 2.1, 3, 4.2, 6, 8.5, 12, 20, 40], "f4"
)
_BITS = np.array([2] * 4 + [4] * 4 + [8] * 9)
"""The spreads at which runs end, and the bits of a code in each run."""
_IN_A_BYTE = 4
_ZSTD = Step("zstd", undo=True)


class _Coder(threading.local):
    def __init__(self) -> None:
        # Noise has only chance repetitions, which cost more than its literals.
        few_matches = zstandard.ZstdCompressionParameters(
            strategy=zstandard.STRATEGY_FAST, hash_log=6, min_match=7, window_log=17
        )
        self.zstd = zstandard.ZstdCompressor(compression_params=few_matches)


_coder = _Coder()


def steps_of(levels: Levels) -> Floats:
    """Return each token's step. It has the same bits on every machine, as the runs need."""
    steps: Floats = np.ldexp(_QUARTERS[levels & 3], levels >> 2)
    return steps


def encode_symbols(symbols: Floats, levels: Levels, order: Words, spreads: Floats) -> bytes:
    """Code whole numbers. ``order`` sorts the channels, and ``spreads`` are sorted."""
    runs, sizes = _runs(levels, spreads)
    codes, escapes = np.empty(sizes.sum(), np.uint8), np.empty(symbols.size, np.int32)
    count = pack_symbols(symbols, order, runs, codes, escapes)
    planes = escapes[:count].view(np.uint8).reshape(-1, 4).T.copy()
    pieces = [_COUNT.pack(count), levels.tobytes()]
    frame = _coder.zstd.compressobj(len(codes) + planes.size)
    for piece in (*np.split(codes, np.cumsum(sizes)[:-1]), *planes):
        pieces += frame.compress(piece.data), frame.flush(zstandard.COMPRESSOBJ_FLUSH_BLOCK)
    return b"".join([*pieces, frame.flush()])


def decode_symbols(coded: Bytes, order: Words, spreads: Floats, symbols: Floats) -> Floats:
    """Fill ``symbols`` and return each token's step, or raise ``CodecError``."""
    end = _COUNT.size + len(symbols)
    if len(coded) <= end or (escaped := _COUNT.unpack_from(coded.data)[0]) > symbols.size:
        raise _malformed()
    runs, sizes = _runs(levels := coded[_COUNT.size : end].view(np.int8), spreads)
    plain = np.empty((nbytes := int(sizes.sum())) + 4 * escaped, np.uint8)
    if compression.undo(_ZSTD, coded[end:], plain) != len(plain):
        raise _malformed()
    escapes = plain[nbytes:].reshape(4, -1).T.copy().view(np.int32).ravel()
    if unpack_symbols(symbols, order, runs, plain, escapes) != escaped:
        raise _malformed()
    return steps_of(levels)


def _runs(levels: Levels, spreads: Floats) -> tuple[Words, Words]:
    """Return the runs as the kernels take them, and the bytes of each."""
    runs = np.zeros((len(_BITS), len(levels), 3), np.int64)
    ends = np.searchsorted(spreads, np.outer(_BORDERS, steps_of(levels))) & -_IN_A_BYTE
    runs[1:, :, 0] = runs[:-1, :, 1] = ends
    runs[-1, :, 1], runs[:, :, 2] = len(spreads), _BITS[:, None]
    return runs, (runs[:, :, 1] - runs[:, :, 0]).sum(1) * _BITS // 8


def _malformed() -> CodecError:
    return CodecError("a block's symbols are damaged or cut off; store it again")
