"""A ticket spin lock for short critical sections in kernels."""

from __future__ import annotations

from kvlane.kernels.jit import CHECKS, check, kernel
from kvlane.kernels.native._scheduling_kernels import yield_core
from kvlane.kernels.native.atomics import fetch_add, load_acquire, spin_hint, store_release
from kvlane.kernels.native.records import Address

GATE_WORDS = 16
"""Size of a lock: the next ticket and, in its own cache line, the ticket being served."""
_PASSING_AT = 64
_SPINS = 256
"""Spins between two yields; the lock's holder may be waiting for a processor."""


class Gate:
    """A lock of ``GATE_WORDS`` words, initially zero. Only atomic operations reach them."""


@kernel
def enter(gate: Address[Gate]) -> None:
    """Acquire the lock."""
    ticket = fetch_add(gate, 1)
    spins = 0
    while load_acquire(gate + _PASSING_AT) != ticket:
        spins += 1
        if spins % _SPINS == 0:
            yield_core()
        else:
            spin_hint()


@kernel
def is_locked(gate: Address[Gate]) -> bool:
    """Return whether any thread holds the lock. It serves checks."""
    return bool(load_acquire(gate) > load_acquire(gate + _PASSING_AT))


@kernel
def leave(gate: Address[Gate]) -> None:
    """Release the lock."""
    if CHECKS:
        check(is_locked(gate))
    store_release(gate + _PASSING_AT, load_acquire(gate + _PASSING_AT) + 1)
