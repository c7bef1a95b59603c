"""Compute ``keys.adopted_key`` for many engine hashes at once."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from kvlane.capsule import KeyArray
from kvlane.jit import JIT_ENABLED
from kvlane.keys import _ADOPT, adopted_key, pack_keys
from kvlane.limits import KEY_BYTES
from kvlane.native._digest_kernels import BLOCK_BYTES, INITIAL, digest_blocks

# RFC 7693 §2.5: digest's length, no key, fanout and depth 1; then 28 bytes and the salt, all zero
_PARAMETERS = bytes([KEY_BYTES, 0, 1, 1]) + bytes(44) + _ADOPT.ljust(16, b"\0")
_WORD_BYTES = 8
_START = INITIAL ^ np.frombuffer(_PARAMETERS, "<u8")


def adopted_keys(root: bytes, *columns: NDArray[np.uint8]) -> KeyArray:
    """Return one key per row. The columns of a row, joined, are one engine hash.

    The compiled path needs every column's width to be a multiple of 8 bytes.
    """
    count = len(columns[0])
    widths = [column.shape[1] for column in columns]
    length = KEY_BYTES + sum(widths)
    if not JIT_ENABLED or length > BLOCK_BYTES or any(width % _WORD_BYTES for width in widths):
        return pack_keys(adopted_key(root, row.tobytes()) for row in np.hstack(columns))
    messages = np.zeros((BLOCK_BYTES // _WORD_BYTES, count), np.uint64)
    end = KEY_BYTES // _WORD_BYTES
    messages[:end] = np.frombuffer(root, np.uint64)[:, None]
    for column in columns:
        words = column.view(np.uint64).T
        start, end = end, end + len(words)
        messages[start:end] = words
    digests = np.empty((count, KEY_BYTES // _WORD_BYTES), np.uint64)
    digest_blocks(_START, messages, length, digests)
    return digests.view(np.uint8)
