"""Run a trace through simulated tiers, and record the counts at the end of each time window."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.rawmem import copy
from kvlane.kernels.native.records import Address
from kvlane_tools.planning._hierarchy_kernels import learn_chain, serve
from kvlane_tools.planning._prefetch_kernels import PrefetchState, advance, follow, hear
from kvlane_tools.planning._tier_state_kernels import (
    COUNTS,
    TOTALS,
    block_at,
    hierarchy_at,
    totals_at,
)
from kvlane_tools.planning.accesses import Accesses

_UNKNOWN, _REACHED, _ORPHAN = 0, 1, 2
_COUNTS_BYTES, _TOTALS_BYTES = COUNTS.itemsize, TOTALS.itemsize


@kernel
def _verdict_on(blocks: int, start: int, verdicts: NDArray[np.int8]) -> int:
    """Classify a block by following its predecessors until the answer is known."""
    block = start
    while True:
        record = block_at(blocks, block)
        if record.copies == 0:
            return _ORPHAN
        if verdicts[block] != _UNKNOWN:
            return int(verdicts[block])
        if record.parent < 0:
            return _REACHED
        block = as_int(record.parent)


@kernel
def count_orphans(state: int) -> tuple[int, int]:
    """Count stored blocks and orphans, which no prefix reaches as a predecessor is missing."""
    hierarchy = hierarchy_at(state, 0)
    blocks = hierarchy.blocks
    verdicts = np.zeros(hierarchy.block_count, np.int8)
    present, orphaned = 0, 0
    for start in range(hierarchy.block_count):
        if block_at(blocks, start).copies == 0:
            continue
        verdict = _verdict_on(blocks, start, verdicts)
        block = start
        while block >= 0 and verdicts[block] == _UNKNOWN and block_at(blocks, block).copies > 0:
            verdicts[block] = verdict
            block = as_int(block_at(blocks, block).parent)
        present += 1
        orphaned += 1 if verdict == _ORPHAN else 0
    return present, orphaned


class Windows(NamedTuple):
    """Windows of equal length over the time of a trace."""

    ns: int
    counts: NDArray[np.void]
    """Shape (windows, tiers), dtype COUNTS: cumulative counts at the end of each window."""
    totals: NDArray[np.void]
    """Shape (windows,), dtype TOTALS: also cumulative."""
    with_orphans: bool
    """Whether to count orphans for each window, which scans all blocks."""


@kernel
def _close(state: int, windows: Windows, window: int) -> None:
    hierarchy = hierarchy_at(state, 0)
    if windows.with_orphans:
        totals = totals_at(hierarchy.totals, 0)
        totals.present, totals.orphaned = count_orphans(state)
    row_bytes = hierarchy.tier_count * _COUNTS_BYTES
    copy(Address(windows.counts.ctypes.data) + window * row_bytes, hierarchy.counts, row_bytes)
    copy(
        Address(windows.totals.ctypes.data) + window * _TOTALS_BYTES,
        hierarchy.totals,
        _TOTALS_BYTES,
    )


@kernel
def _go_on(
    state: int,
    accesses: Accesses,
    windows: Windows,
    guesses: PrefetchState | None,
    start: int,
    now: int,
) -> int:
    """Advance to ``now``, closing windows from ``start`` on; return the current window."""
    window = start
    while window < len(windows.totals) - 1 and now >= (window + 1) * windows.ns:
        end = (window + 1) * windows.ns - 1
        if guesses is not None:
            advance(state, guesses, accesses, end)
        _close(state, windows, window)
        window += 1
    if guesses is not None:
        advance(state, guesses, accesses, now)
    return window


@kernel
def walk(
    state: int,
    accesses: Accesses,
    windows: Windows,
    guesses: PrefetchState | None,
    served: NDArray[np.int32],
) -> bool:
    """Serve all requests; return False if a policy fails. ``served`` receives prefix hits by tier,
    in one row per request or one for all. An out-of-order request counts in the current window."""
    # numba compiles a separate, faster version for ``guesses=None``.
    window, first = 0, 0
    for request in range(len(accesses.request_ends)):
        now = accesses.arrivals_ns[request]
        window = _go_on(state, accesses, windows, guesses, window, now)
        end = accesses.request_ends[request]
        chain = accesses.blocks[first:end]
        learn_chain(state, chain, request)
        if guesses is not None:
            hear(state, guesses, accesses, request)
        if not serve(state, chain, served[request if len(served) > 1 else 0], now):
            return False
        if guesses is not None:
            follow(state, guesses)
        first = end
    for left in range(window, len(windows.totals)):
        _close(state, windows, left)
    return True
