"""Spin-waiting that does not starve the awaited thread, and stops on a busy core.

Beside a thread that never yields, a yield costs that thread's whole time slice, whereas Linux
prefers a thread that wakes. So a spinner repays each such yield with sleeps. They are counted and
not timed, so that the loss for each wait is as small with rare calls as with frequent ones.
Short yields repay in advance, so that the rare long one of a quiet core costs no sleep.
"""

from __future__ import annotations

from typing import Protocol

from numba import types

from kvlane.kernels.jit import external, kernel
from kvlane.kernels.native._clock_kernels import monotonic_ns
from kvlane.kernels.native.atomics import spin_hint
from kvlane.kernels.native.rawmem import keep, stack_words

yield_core = external("sched_yield", types.int32())

UNYIELDING_NS = 1_000
"""Spin this long before yielding, because a yield can lose the core for milliseconds."""
LONG_YIELD_NS = 650_000
"""A yield that lasts longer has lost a time slice, of which Linux's shortest has 0.7 ms."""
_REPAID_NS_PER_SLEEP = 1_000
MOST_OWED_SLEEPS = 10_000
"""The limit of the debt, as after a process was stopped, and of what is repaid in advance."""


class Spinner(Protocol):
    """The record of a loop that can either spin or sleep. One thread uses it at a time."""

    owed_sleeps: int


@kernel
def sleeps_owed_after(owed_sleeps: int, yield_ns: int) -> int:
    """Return a loop's debt after a yield of this length. It sleeps while that is above 0."""
    if yield_ns <= LONG_YIELD_NS:
        return max(owed_sleeps - 1, -MOST_OWED_SLEEPS)
    return owed_sleeps + min(yield_ns // _REPAID_NS_PER_SLEEP, MOST_OWED_SLEEPS)


@kernel
def try_spinning(spinner: Spinner, idle_ns: int) -> bool:
    """Pause once in a loop that has spun for ``idle_ns``; return False if it must sleep instead.

    It yields early, because Linux often puts a woken process on the core of its waker.
    """
    if spinner.owed_sleeps > 0:
        spinner.owed_sleeps -= 1
        return False
    if idle_ns < UNYIELDING_NS:
        spin_hint()
        return True
    clock = stack_words(2)
    before = monotonic_ns(clock.ctypes.data)
    yield_core()
    yield_ns = monotonic_ns(clock.ctypes.data) - before
    spinner.owed_sleeps = sleeps_owed_after(spinner.owed_sleeps, yield_ns)
    keep(clock)
    return True
