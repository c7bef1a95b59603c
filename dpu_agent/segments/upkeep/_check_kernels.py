"""Verifies the checksums of the records that compaction has read."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import crc32


@kernel
def checksums_of(addresses: NDArray[np.int64], lengths: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return the CRC-32 of each record."""
    check(len(lengths) == len(addresses))
    checksums = np.empty(len(addresses), np.int64)
    for i in range(len(addresses)):
        checksums[i] = crc32(0, addresses[i], lengths[i])
    return checksums
