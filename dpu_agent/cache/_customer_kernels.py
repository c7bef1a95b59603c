"""Read the customer in a key, and count the room of each customer's blocks.

The counts are a count-min sketch, so any number of customers takes the same memory. A customer has
one word in each row. The least of them is never below its room, and is above it only if each of
them also counts another customer.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from kvlane.customers import HALF_BITS, HALF_MASK, KEY_MAGIC, NO_CUSTOMER
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.atomics import fetch_add, load_acquire
from kvlane.kernels.native.records import Address

SKETCH_ROWS, ROW_WORDS = 3, 1 << 18
ROW_SHIFT_BITS = 15
"""Each row is indexed by other bits of the salt's digest."""
_WORD_BYTES = 8


@kernel
def customer_in(key: NDArray[np.int64]) -> int:
    """Return the customer of a key's four words, or ``NO_CUSTOMER``."""
    if (key[1] >> HALF_BITS ^ key[0]) & HALF_MASK != KEY_MAGIC:
        return NO_CUSTOMER
    return int(max(key[1] ^ key[3], NO_CUSTOMER))


@kernel
def _address(sketch: Address[int], customer: int, row: int) -> Address[int]:
    column = customer >> row * ROW_SHIFT_BITS & ROW_WORDS - 1
    return sketch + (row * ROW_WORDS + column) * _WORD_BYTES


@kernel
def count_room(sketch: Address[int], customer: int, nbytes: int) -> None:
    for row in range(SKETCH_ROWS):
        fetch_add(_address(sketch, customer, row), nbytes)


@kernel
def room_of(sketch: Address[int], customer: int) -> int:
    """Return the bytes that a customer's blocks take in all tiers."""
    least = load_acquire(_address(sketch, customer, 0))
    for row in range(1, SKETCH_ROWS):
        least = min(least, load_acquire(_address(sketch, customer, row)))
    return int(least)
