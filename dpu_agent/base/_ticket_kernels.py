"""A ticket spin lock for short critical sections in kernels."""

from __future__ import annotations

from typing import Any

from kvlane.kernels.jit import kernel
from kvlane.kernels.native._scheduling_kernels import yield_core
from kvlane.kernels.native.atomics import fetch_add, load_acquire, spin_hint, store_release
from kvlane.kernels.native.records import Address

GATE_WORDS = 16
"""Size of a lock: the next ticket and, in its own cache line, the ticket being served."""
_PASSING_AT = 64
_SPINS = 256
"""Spins between two yields; the lock's holder may be waiting for a processor."""


@kernel
def enter(gate: Address[int]) -> None:
    """Acquire the lock. ``gate`` is the address of ``GATE_WORDS`` words, initially zero."""
    ticket = fetch_add(gate, 1)
    spins = 0
    while load_acquire(gate + _PASSING_AT) != ticket:
        spins += 1
        if spins % _SPINS == 0:
            yield_core()
        else:
            spin_hint()


@kernel
def leave(gate: Address[Any]) -> None:
    """Release the lock."""
    store_release(gate + _PASSING_AT, load_acquire(gate + _PASSING_AT) + 1)
