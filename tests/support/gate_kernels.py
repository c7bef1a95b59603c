"""A step that must not be made by two threads at once."""

from __future__ import annotations

from dpu_agent.base._ticket_kernels import enter, leave
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.atomics import load_acquire, spin_hint, store_release

_PAUSES = 20


@kernel
def add_slowly(gate: int, count: int, rounds: int) -> None:
    """Add 1 to a word so many times, each time with a pause between reading and writing."""
    for _ in range(rounds):
        enter(gate)
        before = load_acquire(count)
        for _pause in range(_PAUSES):
            spin_hint()
        store_release(count, before + 1)
        leave(gate)
