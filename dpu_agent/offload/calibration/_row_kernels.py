"""The passes of the calibrated steps over a block's rows, which have one token's channels each.

The caller has checked the layout and the runs, so no index here leaves its array.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.jit import as_int, kernel

Floats = NDArray[np.float32]
Words = NDArray[np.int64]


@kernel
def place_rows(rows: Floats, layout: Words, elements: NDArray[np.uint16], takes: bool) -> None:
    """Copy between a block's 16-bit elements and the high halves of float32 rows.

    ``layout`` is ``CacheLayout.numbers``. For bfloat16, this converts too.
    """
    layers, heads, width = layout[0], layout[1], layout[2]
    for token in range(len(rows)):
        row, channel = rows[token].view(np.uint32), 0
        for part in range(2 * layers):
            strides = layout[5 + 5 * (part & 1) :]
            first = strides[0] + (part >> 1) * strides[1] + token * strides[3]
            for head in range(heads):
                own, at = row[channel : channel + width], first + head * strides[2]
                if strides[4] == 1:
                    _place(own, elements[at : at + width], takes)
                else:
                    _place(own, elements[at :: strides[4]], takes)
                channel += width


@kernel
def _place(words: NDArray[np.uint32], halves: NDArray[np.uint16], takes: bool) -> None:
    if takes:
        for i in range(len(words)):
            words[i] = np.uint32(halves[i]) << np.uint32(16)
    else:
        for i in range(len(words)):  # to the nearest, and a tie to the even one
            odd = (words[i] >> np.uint32(16)) & np.uint32(1)
            halves[i] = (words[i] + np.uint32(0x7FFF) + odd) >> np.uint32(16)


@kernel
def turn_keys(rows: Floats, layout: Words, cosines: Floats, sines: Floats, adjacent: bool) -> None:
    """Rotate the pairs of each key by the angles of its token."""
    heads, width, pairs = layout[1], layout[2], cosines.shape[1]
    for token in range(len(rows)):
        for key in range(layout[0] * heads):
            own = rows[token, (key // heads * heads + key) * width :]
            if adjacent:
                _turn(own[::2], own[1::2], cosines[token], sines[token])
            else:
                _turn(own, own[pairs:], cosines[token], sines[token])


@kernel
def _turn(firsts: Floats, seconds: Floats, cosines: Floats, sines: Floats) -> None:
    for i in range(len(cosines)):
        first, second = firsts[i], seconds[i]
        firsts[i] = first * cosines[i] - second * sines[i]
        seconds[i] = second * cosines[i] + first * sines[i]


@kernel
def scale_rows(rows: Floats, steps: Floats, units: Floats, means: Floats) -> None:
    """Multiply each symbol by its token's step and its channel's unit, and add the mean."""
    for token in range(len(rows)):
        row, step = rows[token], steps[token]
        for i in range(len(row)):
            row[i] = row[i] * step * units[i] + means[i]


@kernel
def pack_symbols(
    symbols: Floats, order: Words, runs: Words, codes: NDArray[np.uint8], escapes: NDArray[np.int32]
) -> int:
    """Write the codes of whole numbers run by run, and return the number of escapes.

    ``runs[run, token]`` is (start, end, bits), with ranks in ``order``. The highest code says that
    the number is the next escape.
    """
    at = escaped = 0
    for run in range(len(runs)):
        for token in range(len(symbols)):
            row, (start, end, bits) = symbols[token], runs[run, token]
            top, count = (1 << bits) - 1, 8 // bits
            for rank in range(start, end, count):
                byte = 0
                for i in range(count):
                    code = as_int(row[order[rank + i]]) + (top >> 1)
                    if not 0 <= code < top:
                        escapes[escaped], code = code - (top >> 1), as_int(top)
                        escaped += 1
                    byte |= int(code) << i * int(bits)
                codes[at] = byte
                at += 1
    return escaped


@kernel
def unpack_symbols(
    symbols: Floats, order: Words, runs: Words, codes: NDArray[np.uint8], escapes: NDArray[np.int32]
) -> int:
    """Undo ``pack_symbols``; return the number of escapes that the codes ask for."""
    at = escaped = 0
    for run in range(len(runs)):
        for token in range(len(symbols)):
            row, (start, end, bits) = symbols[token], runs[run, token]
            channels, own = order[start:end], codes[at : at + (end - start) * bits // 8]
            if bits == 8:
                escaped = _unpack(row, channels, own, 8, escapes, escaped)
            elif bits == 4:
                escaped = _unpack(row, channels, own, 4, escapes, escaped)
            else:
                escaped = _unpack(row, channels, own, 2, escapes, escaped)
            at += len(own)
    return escaped


@kernel
def _unpack(
    row: Floats,
    channels: Words,
    codes: NDArray[np.uint8],
    bits: int,
    escapes: NDArray[np.int32],
    escaped: int,
) -> int:
    top, count = (1 << bits) - 1, 8 // bits
    for at in range(len(codes)):
        for i in range(count):
            code = (as_int(codes[at]) >> i * bits) & top
            number = code - (top >> 1)
            if code == top:
                number = as_int(escapes[escaped] if escaped < len(escapes) else 0)
                escaped += 1
            row[np.uint64(channels[np.uint64(at * count + i)])] = number
    return escaped
