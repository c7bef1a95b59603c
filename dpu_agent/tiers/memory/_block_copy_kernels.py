"""Copy whole blocks between two memories, one of which may be a GPU's."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.calls import call, exported
from kvlane.kernels.native.rawmem import copy
from kvlane.kernels.native.records import NULL, Address, Function


def _copy_within_host(
    destination: Address[bytes], source: Address[bytes], nbytes: int, _unused: int
) -> int:
    copy(destination, source, nbytes)
    return 0


WITHIN_HOST = exported(_copy_within_host)
"""The copier for host memory. A copier returns 0, or a negative number on failure."""


@kernel
def copy_blocks(copier: Address[Function], moves: NDArray[np.int64]) -> int:
    """Copy each row (destination, source, bytes) until one fails; return the number copied."""
    check(copier != NULL and moves.shape[1] == 3)
    for i in range(len(moves)):
        if call(copier, moves[i, 0], moves[i, 1], moves[i, 2], 0) < 0:
            return i
    return len(moves)
