"""Kernels that read and write raw memory."""

from __future__ import annotations

import numpy as np

from kvlane.kernels.jit import kernel
from kvlane.kernels.native._scheduling_kernels import try_spinning
from kvlane.kernels.native.atomics import load_acquire
from kvlane.kernels.native.rawmem import bytes_at, int_record, record_accessor

ROW = np.dtype([("id", "i8"), ("small", "u1"), ("wide", "<u4"), ("tail", "i8")])

row_at = record_accessor(ROW)
_spinner_at = record_accessor(int_record("awaited", "owed_sleeps"))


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
def turns_until(words: int, idle_ns: int, limit: int) -> int:
    """Count the turns of a loop that spins until the first word changes, until it must sleep, or
    ``limit`` times. The second word has its owed sleeps."""
    turns, spinner = 0, _spinner_at(words, 0)
    while turns < limit and load_acquire(words) == 0 and try_spinning(spinner, idle_ns):
        turns += 1
    return turns
