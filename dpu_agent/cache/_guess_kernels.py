"""Publishes prefetched blocks. ``judge_guess`` later counts each as useful or wasted."""

from __future__ import annotations

import numpy as np

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache._room_kernels import StoreArrays
from dpu_agent.cache._slot_kernels import mark_guessed
from dpu_agent.cache._store_kernels import publish
from kvlane.kernels.jit import kernel


@kernel
def publish_guess(arrays: StoreArrays, slot: int, checksum: int, now: int) -> bool:
    """Publish a slot and mark its block as prefetched. Return False if it was not reserved."""
    enter(arrays.gate)
    slots = np.full(1, slot, np.int64)
    succeeded = publish(arrays, slots, np.full(1, checksum, np.int64), now) < 0
    if succeeded:
        mark_guessed(arrays.table, arrays.ledger, slot)
    leave(arrays.gate)
    return bool(succeeded)
