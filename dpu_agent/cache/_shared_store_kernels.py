"""Each function runs its namesake in another module of the store, under the store's lock.

Payload is copied outside the lock, so threads wait only for look-ups and bookkeeping.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.cache import _gathering_kernels as gathering
from dpu_agent.cache import _room_kernels as rooms
from dpu_agent.cache import _store_kernels as batches
from dpu_agent.cache._index_kernels import KeyWords
from dpu_agent.cache._room_kernels import StoreArrays
from dpu_agent.cache._store_kernels import Statuses
from dpu_agent.cache.policy.base import NOT_INTERESTED, SlotArray
from kvlane.kernels.jit import kernel, shared_kernel


@kernel
def exist(arrays: StoreArrays, keys: KeyWords) -> Statuses:
    enter(arrays.gate)
    result = batches.exist(arrays, keys)
    leave(arrays.gate)
    return result


@kernel
def being_written(arrays: StoreArrays, keys: KeyWords) -> NDArray[np.bool_]:
    enter(arrays.gate)
    result = batches.being_written(arrays, keys)
    leave(arrays.gate)
    return result


@kernel
def match(arrays: StoreArrays, keys: KeyWords, now: int, owner: int) -> int:
    enter(arrays.gate)
    result = batches.match(arrays, keys, now, owner)
    leave(arrays.gate)
    return result


@kernel
def announce(arrays: StoreArrays, keys: KeyWords, now: int, owner: int) -> None:
    if arrays.policy.asked != NOT_INTERESTED:
        enter(arrays.gate)
        batches.announce(arrays, keys, now, owner)
        leave(arrays.gate)


@kernel
def pin(arrays: StoreArrays, keys: KeyWords, now: int) -> SlotArray:
    enter(arrays.gate)
    result = batches.pin(arrays, keys, now)
    leave(arrays.gate)
    return result


@kernel
def unpin(
    arrays: StoreArrays, slots: SlotArray, generations: NDArray[np.int64]
) -> tuple[NDArray[np.bool_], int]:
    enter(arrays.gate)
    result = batches.unpin(arrays, slots, generations)
    leave(arrays.gate)
    return result


@shared_kernel
def reserve(
    arrays: StoreArrays, keys: KeyWords, lengths: NDArray[np.int64], owner: int, urgency: int
) -> tuple[SlotArray, Statuses, int]:
    enter(arrays.gate)
    result = batches.reserve(arrays, keys, lengths, owner, urgency)
    leave(arrays.gate)
    return result


@kernel
def trim(arrays: StoreArrays, slot: int, length: int) -> bool:
    enter(arrays.gate)
    result = batches.trim(arrays, slot, length)
    leave(arrays.gate)
    return result


@kernel
def rest(arrays: StoreArrays, slots: SlotArray, change: int) -> None:
    enter(arrays.gate)
    gathering.rest(arrays.extents, slots, change)
    leave(arrays.gate)


@kernel
def gather(arrays: StoreArrays, room: int) -> bool:
    enter(arrays.gate)
    result = rooms.gather(arrays, room)
    leave(arrays.gate)
    return result


@kernel
def publish(arrays: StoreArrays, slots: SlotArray, checksums: NDArray[np.int64], now: int) -> int:
    enter(arrays.gate)
    result = batches.publish(arrays, slots, checksums, now)
    leave(arrays.gate)
    return result


@kernel
def abort(arrays: StoreArrays, slots: SlotArray) -> int:
    enter(arrays.gate)
    result = batches.abort(arrays, slots)
    leave(arrays.gate)
    return result


@kernel
def cancel_stores(arrays: StoreArrays, keys: KeyWords) -> None:
    enter(arrays.gate)
    batches.cancel_stores(arrays, keys)
    leave(arrays.gate)


@kernel
def delete(arrays: StoreArrays, keys: KeyWords) -> Statuses:
    enter(arrays.gate)
    result = batches.delete(arrays, keys)
    leave(arrays.gate)
    return result


@kernel
def copy_ledger(arrays: StoreArrays, ledger: NDArray[np.void]) -> None:
    """Copy a consistent state of the store's ledger into ``ledger``."""
    enter(arrays.gate)
    ledger[0] = arrays.ledger[0]
    leave(arrays.gate)
