"""Rewrite keys so that they can name only one tenant's blocks.

With T the tenant's digest, and D the 128-bit SipHash-2-4 of a key under T, the key becomes D
followed by D XOR T. The halves differ by T whatever a host sends, so the keys of two tenants never
meet, and nothing has to be secret. All bytes vary, because marks and events use parts of a key.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.jit import as_int, check, kernel
from kvlane.limits import KEY_BYTES

_START = tuple(np.frombuffer(b"somepseudorandomlygeneratedbytes", ">u8").astype(np.uint64))
_TOP = np.uint64(1 << 63)
_WIDE, _SECOND_HALF, _LENGTH = np.uint64(0xEE), np.uint64(0xDD), np.uint64(KEY_BYTES << 56)


@kernel
def _add(a: np.uint64, b: np.uint64) -> np.uint64:
    """Add modulo 2^64 without an overflow, of which numpy warns in interpreted runs."""
    total: np.uint64 = ((a & ~_TOP) + (b & ~_TOP)) ^ ((a ^ b) & _TOP)
    return total


@kernel
def _rotate(word: np.uint64, bits: np.uint64) -> np.uint64:
    rotated: np.uint64 = word << bits | word >> (np.uint64(64) - bits)
    return rotated


@kernel
def _two_rounds(
    a: np.uint64, b: np.uint64, c: np.uint64, d: np.uint64
) -> tuple[np.uint64, np.uint64, np.uint64, np.uint64]:
    for _ in range(2):
        a, c = _add(a, b), _add(c, d)
        b, d = _rotate(b, np.uint64(13)) ^ a, _rotate(d, np.uint64(16)) ^ c
        a, c = _add(_rotate(a, np.uint64(32)), d), _add(c, b)
        b, d = _rotate(b, np.uint64(17)) ^ c, _rotate(d, np.uint64(21)) ^ a
        c = _rotate(c, np.uint64(32))
    return a, b, c, d


@kernel
def isolate(keys: NDArray[np.int64], digest_low: int, digest_high: int) -> None:
    """Rewrite keys, which are signed words of shape (n, 4), in place."""
    check(8 * keys.shape[1] == KEY_BYTES)
    low, high = np.uint64(as_int(digest_low)), np.uint64(as_int(digest_high))
    for key in keys:
        a, b, c, d = _START[0] ^ low, _START[1] ^ high ^ _WIDE, _START[2] ^ low, _START[3] ^ high
        for i in range(len(key) + 1):
            word = np.uint64(key[i]) if i < len(key) else _LENGTH
            a, b, c, d = _two_rounds(a, b, c, d ^ word)
            a ^= word
        c ^= _WIDE
        for half in range(2):
            a, b, c, d = _two_rounds(a, b, c, d)
            a, b, c, d = _two_rounds(a, b, c, d)
            key[half] = as_int(a ^ b ^ c ^ d)
            b ^= _SECOND_HALF
        key[2], key[3] = key[0] ^ digest_low, key[1] ^ digest_high
