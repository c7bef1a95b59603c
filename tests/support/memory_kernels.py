"""Kernels that read and write raw memory."""

from __future__ import annotations

import numpy as np

from kvlane.kernels.jit import kernel
from kvlane.kernels.native._scheduling_kernels import wait_a_turn
from kvlane.kernels.native.atomics import load_acquire
from kvlane.kernels.native.rawmem import bytes_at, record_accessor

ROW = np.dtype([("id", "i8"), ("small", "u1"), ("wide", "<u4"), ("tail", "i8")])

row_at = record_accessor(ROW)


@kernel
def sum_bytes(address: int, length: int) -> int:
    total = 0
    for byte in bytes_at(address, length):
        total += int(byte)
    return total


@kernel
def fill_bytes(address: int, length: int, value: int) -> None:
    data = bytes_at(address, length)
    for i in range(length):
        data[i] = value


@kernel
def chain_rows(table: int, count: int) -> int:
    """Write every field through the accessor, and read one back."""
    total = 0
    for i in range(count):
        row = row_at(table, i)
        row.id = i - 1
        row.small = i + 250
        row.wide = 4000000000 + i
        row_at(table, i).tail = row.id * 10
        total += row.tail
    return total


@kernel
def turns_until(word: int, idle_ns: int, limit: int) -> int:
    """Turns of a loop that waits for a word to change; ``limit`` at most."""
    turns = 0
    while load_acquire(word) == 0 and turns < limit:
        wait_a_turn(idle_ns)
        turns += 1
    return turns
