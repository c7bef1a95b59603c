"""The threads that share the copies and checksums of a large call."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import numpy as np
from numpy.typing import NDArray

from host_driver.regions.block_kernels import copy_blocks, crc_blocks, share_blocks

SHARE_BYTES = 4 << 20
"""A thread is woken for so many bytes. That takes the GIL for a fifth of their checksum's time."""
_NO_ADDRESSES: NDArray[np.int64] = np.zeros(0, np.int64)
_NO_SUMS: NDArray[np.uint32] = np.zeros(0, np.uint32)


class BlockThreads:
    """A caller works too, and waits only for the blocks that a helper has begun. So a helper that
    lacks a processor or the GIL delays nothing. Any thread may call."""

    def __init__(self, threads: int) -> None:
        self._threads = threads
        self._helpers = ThreadPoolExecutor(max(threads - 1, 1), "kvlane-blocks")

    def copy(
        self, targets: NDArray[np.int64], sources: NDArray[np.int64], lengths: NDArray[np.int64]
    ) -> None:
        """Do as ``copy_blocks``."""
        if not self._share(targets, sources, lengths, _NO_SUMS):
            copy_blocks(targets, sources, lengths)

    def crc(
        self, addrs: NDArray[np.int64], lengths: NDArray[np.int64], out: NDArray[np.uint32]
    ) -> None:
        """Do as ``crc_blocks``."""
        if not self._share(_NO_ADDRESSES, addrs, lengths, out):
            crc_blocks(addrs, lengths, out)

    def close(self) -> None:
        """End the helpers."""
        self._helpers.shutdown(cancel_futures=True)

    def _share(
        self,
        targets: NDArray[np.int64],
        sources: NDArray[np.int64],
        lengths: NDArray[np.int64],
        sums: NDArray[np.uint32],
    ) -> bool:
        threads = min(self._threads, len(lengths))
        if threads < 2 or (threads := min(threads, int(lengths.sum()) // SHARE_BYTES)) < 2:
            return False
        work = np.zeros(2, np.int64), targets, sources, lengths, sums
        with suppress(RuntimeError):  # Linux has refused a thread, or the session is closed
            for _ in range(threads - 1):
                self._helpers.submit(share_blocks, *work, False)
        share_blocks(*work, True)
        return True


ONE_THREAD = BlockThreads(1)
