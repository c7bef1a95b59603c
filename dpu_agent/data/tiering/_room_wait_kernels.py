"""The STOREs that wait in their lane until a demotion frees room.

One that waits for long goes to the tier thread, whose queue is older and so is served first.
"""

from __future__ import annotations

from typing import Any

from dpu_agent.cache._shared_store_kernels import gather
from dpu_agent.cache._slot_kernels import room_for
from dpu_agent.cache._waiting_kernels import add_waiting
from dpu_agent.data.state import Serving, server_at
from dpu_agent.data.tiering.ssd_state import (
    GOES_ON,
    NEEDS_TIER_THREAD,
    ROOM_PATIENCE_NS,
    WAITS,
    demand_at,
    reader_at,
    ssd_tier_at,
)
from kvlane.jit import kernel
from kvlane.native.atomics import fetch_add
from kvlane.native.rawmem import words_at

_WORD_BYTES = 8


@kernel
def open_bytes_of(serving: Serving, reader: Any) -> int:
    """Return the room for the lane's STOREs. They get none while the tier thread has any."""
    book, demand = serving.store.ledger[0], demand_at(ssd_tier_at(reader.tier, 0).demand, 0)
    if book["free"] == 0 or book["waiting"] > demand.stores:
        return 0
    return int(book["free_bytes"] - book["kept_bytes"])


@kernel
def _first_room(serving: Serving, waiter: Any) -> int:
    length = min(waiter.first_bytes, serving.store.block_bytes)
    return int(room_for(serving.store.ledger[0], length))


@kernel
def awaited_bytes_of(serving: Serving, waiter: Any) -> int:
    """Return about the room that a STORE waits for, and at least that of its next block."""
    return int(max(waiter.all_bytes, _first_room(serving, waiter)))


@kernel
def judge(serving: Serving, reader: Any, waiter: Any, open_bytes: int, now: int) -> int:
    """Decide what a waiting STORE does, if it may have ``open_bytes``."""
    is_crowded = words_at(ssd_tier_at(reader.tier, 0).is_crowded, 1)[0] != 0
    if is_crowded or now - waiter.since >= ROOM_PATIENCE_NS:
        return NEEDS_TIER_THREAD
    room = _first_room(serving, waiter)
    if open_bytes < room:
        return WAITS
    return GOES_ON if gather(serving.store, room) else NEEDS_TIER_THREAD


@kernel
def tell_demand(reader_address: int, stores: int, nbytes: int) -> None:
    """Replace the lane's part of the shared demand."""
    reader = reader_at(reader_address, 0)
    tier = ssd_tier_at(reader.tier, 0)
    fetch_add(tier.demand + _WORD_BYTES, nbytes - reader.told_bytes)
    fetch_add(tier.demand, stores - reader.told_stores)
    add_waiting(tier.waiting, stores - reader.told_stores)
    reader.told_stores, reader.told_bytes = stores, nbytes


@kernel
def ask_for_room(serving: Serving, reader: Any, stores: int, nbytes: int) -> None:
    """Publish what the lane's STOREs wait for, and wake the tier thread unless a write will."""
    if stores == reader.told_stores and nbytes == reader.told_bytes:
        return
    server = server_at(serving.server, 0)
    tell_demand(server.reader, stores, nbytes)
    if stores > 0 and demand_at(ssd_tier_at(reader.tier, 0).demand, 0).is_demoting == 0:
        server.is_short = server.attention = 1
