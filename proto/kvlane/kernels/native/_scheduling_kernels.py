"""Spin-waiting that does not starve the awaited thread."""

from __future__ import annotations

from numba import types

from kvlane.kernels.jit import external, kernel
from kvlane.kernels.native.atomics import spin_hint

yield_core = external("sched_yield", types.int32())

UNYIELDING_NS = 1_000
"""Spin this long before yielding, because a yield can lose the core for milliseconds."""


@kernel
def wait_a_turn(idle_ns: int) -> None:
    """Pause once in a loop that has spun for ``idle_ns``.

    It yields early, because Linux often puts a woken process on the core of its waker.
    """
    if idle_ns < UNYIELDING_NS:
        spin_hint()
    else:
        yield_core()
