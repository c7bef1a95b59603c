"""Threads that copy and sum at once while all of them share one arena of malloc.

Run as a process of its own, because malloc reads its settings when a program starts. Memory that a
kernel uses after it was freed is another thread's memory here, so bytes or sums come out wrong.
"""

from __future__ import annotations

import sys
import zlib
from concurrent.futures import ThreadPoolExecutor

import numpy as np

from kvlane.transport.shm._channel_kernels import copy_and_sum

_THREADS = 4
_BLOCK_BYTES = 256 << 10


def _count_wrong(seed: int, rounds: int) -> int:
    """How many copies of a block had other bytes than the block, or another sum."""
    source = np.frombuffer(np.random.default_rng(seed).bytes(_BLOCK_BYTES), np.uint8)
    destination = np.zeros_like(source)
    expected = zlib.crc32(source)
    wrong = 0
    for _ in range(rounds):
        destination[:] = 0
        crc = copy_and_sum(0, destination.ctypes.data, source.ctypes.data, _BLOCK_BYTES)
        wrong += crc != expected or not np.array_equal(source, destination)
    return wrong


def main() -> None:
    """Print how many copies were wrong."""
    rounds = [int(sys.argv[1])] * _THREADS
    with ThreadPoolExecutor(_THREADS) as threads:
        print(sum(threads.map(_count_wrong, range(_THREADS), rounds)))


if __name__ == "__main__":
    main()
