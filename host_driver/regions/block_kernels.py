"""Loops over blocks by address: copying to and from staging, and checksums."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.warmup_kernels import compile_queue_kernels
from kvlane.capsule import KeyStatus
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native._scheduling_kernels import yield_core
from kvlane.kernels.native.atomics import fetch_add, load_acquire
from kvlane.kernels.native.rawmem import copy, crc32
from kvlane.kernels.native.records import Address


@kernel
def copy_blocks(
    destinations: NDArray[np.int64], sources: NDArray[np.int64], lengths: NDArray[np.int64]
) -> None:
    """Copy block after block between addresses."""
    for i in range(len(lengths)):
        copy(destinations[i], sources[i], lengths[i])


@kernel
def crc_blocks(
    addrs: NDArray[np.int64], lengths: NDArray[np.int64], out: NDArray[np.uint32]
) -> None:
    """Continue each block's CRC-32 in ``out``; start with zeros."""
    for i in range(len(lengths)):
        out[i] = np.uint32(crc32(as_int(out[i]), addrs[i], lengths[i]))


@kernel
def share_blocks(
    counts: NDArray[np.int64],
    destinations: NDArray[np.int64],
    sources: NDArray[np.int64],
    lengths: NDArray[np.int64],
    sums: NDArray[np.uint32],
    waits: bool,
) -> None:
    """Sum blocks beside other threads, or without ``sums`` copy them. ``counts`` has the numbers of
    the begun blocks and of the finished ones, for all of which a thread that ``waits`` waits."""
    begun: Address[int] = Address(as_int(counts.ctypes.data))
    i = fetch_add(begun, 1)
    while i < len(lengths):
        if len(sums):
            sums[i] = np.uint32(crc32(as_int(sums[i]), sources[i], lengths[i]))
        else:
            copy(destinations[i], sources[i], lengths[i])
        fetch_add(begun + 8, 1)
        i = fetch_add(begun, 1)
    while waits and load_acquire(begun + 8) < len(lengths):
        yield_core()


def mark_mismatches(
    results: NDArray[np.void], addrs: NDArray[np.int64], crc: Callable[..., None] = crc_blocks
) -> None:
    """Mark the retrieved blocks whose checksum differs from the agent's in their KEY_RESULT."""
    statuses, sums = results["status"], np.zeros(len(results), np.uint32)
    came = statuses == KeyStatus.OK.value
    crc(addrs, np.multiply(results["length"], came, dtype=np.int64), sums)
    statuses[came & (sums != results["checksum"])] = KeyStatus.CHECKSUM_MISMATCH.value


def warm_up() -> None:
    """Compile or load all kernels now, so that neither a transfer nor a NIC waits for that."""
    compile_queue_kernels()
    nothing = np.zeros(0, np.int64)
    copy_blocks(nothing, nothing, nothing)
    crc_blocks(nothing, nothing, np.zeros(0, np.uint32))
    share_blocks(np.zeros(2, np.int64), nothing, nothing, nothing, np.zeros(0, np.uint32), True)
