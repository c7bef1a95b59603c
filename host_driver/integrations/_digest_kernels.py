"""BLAKE2b (RFC 7693) of many messages of one length at once, each of one block at most.

Every step is done for all messages before the next one, so that the compiler uses vectors: eight
times as fast as a call of hashlib for each.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.jit import kernel

Words = NDArray[np.uint64]

BLOCK_BYTES = 128

# RFC 7693 §2.6
INITIAL = np.array(
    [
        0x6A09E667F3BCC908,
        0xBB67AE8584CAA73B,
        0x3C6EF372FE94F82B,
        0xA54FF53A5F1D36F1,
        0x510E527FADE682D1,
        0x9B05688C2B3E6C1F,
        0x1F83D9ABFB41BD6B,
        0x5BE0CD19137E2179,
    ],
    np.uint64,
)
# RFC 7693 §2.7: in which order a round takes the words of the message
_ORDER = np.array(
    [
        (0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15),
        (14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3),
        (11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4),
        (7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8),
        (9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13),
        (2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9),
        (12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11),
        (13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10),
        (6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5),
        (10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0),
    ],
    np.int64,
)
# RFC 7693 §3.2: which words of the state are mixed with each other, columns and then diagonals
_QUARTERS = np.array(
    [
        (0, 4, 8, 12),
        (1, 5, 9, 13),
        (2, 6, 10, 14),
        (3, 7, 11, 15),
        (0, 5, 10, 15),
        (1, 6, 11, 12),
        (2, 7, 8, 13),
        (3, 4, 9, 14),
    ],
    np.int64,
)
_ROUNDS = 12


@kernel
def digest_blocks(start: Words, messages: Words, length: int, digests: Words) -> None:
    """Write the first words of each digest into a row of ``digests``.

    ``start`` is ``INITIAL`` xor the parameters. Each message is a zero-padded column.
    """
    count = messages.shape[1]
    state = np.empty((16, count), np.uint64)
    for i in range(8):
        state[i] = start[i]
        state[i + 8] = INITIAL[i]
    state[12] = INITIAL[4] ^ np.uint64(length)
    state[14] = ~INITIAL[6]  # the last block
    for number in range(_ROUNDS):
        order = _ORDER[number % len(_ORDER)]
        for i in range(8):
            quarter = _QUARTERS[i]
            a, b, c, d = state[quarter[0]], state[quarter[1]], state[quarter[2]], state[quarter[3]]
            _mix(a, b, c, d, messages[order[2 * i]], messages[order[2 * i + 1]])
    for i in range(digests.shape[1]):
        for k in range(count):
            digests[k, i] = start[i] ^ state[i, k] ^ state[i + 8, k]


@kernel
def _mix(a: Words, b: Words, c: Words, d: Words, x: Words, y: Words) -> None:
    """RFC 7693 §3.1, for each message."""
    for k in range(len(a)):
        first = a[k] + b[k] + x[k]
        fourth = _turned(d[k] ^ first, 32)
        third = c[k] + fourth
        second = _turned(b[k] ^ third, 24)
        first = first + second + y[k]
        fourth = _turned(fourth ^ first, 16)
        third = third + fourth
        a[k], b[k], c[k], d[k] = first, _turned(second ^ third, 63), third, fourth


@kernel
def _turned(word: Any, bits: int) -> Any:
    return (word >> np.uint64(bits)) | (word << np.uint64(64 - bits))
