"""Checks that a block store is consistent between two calls."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache._extent_kernels import NO_ROW, Extents, class_of, hole_after
from dpu_agent.cache._index_kernels import find_all
from dpu_agent.cache._slot_kernels import _GUESSED, SlotState, pins, states
from dpu_agent.cache.policy.tenant_shares import TenantShares
from dpu_agent.cache.store import BlockStore


def check_invariants(store: BlockStore) -> None:
    """Raise ``AssertionError`` naming the first rule that does not hold."""
    state = states(store.arrays.table)
    _check_index(store, np.flatnonzero(np.isin(state, [SlotState.WRITING, SlotState.PUBLISHED])))
    _check_free_list(store, np.flatnonzero(state == SlotState.FREE))
    _check_room(store, np.flatnonzero(state != SlotState.FREE))
    _check_pins(store)
    _check_ledger(store)
    _check_shares(store)
    if store.stats().policy_faults:
        return
    published = np.flatnonzero(state == SlotState.PUBLISHED)
    ordered = store.policy.ordered()
    _require(
        np.array_equal(np.sort(ordered), published),
        f"the policy orders slots {ordered}, published are {published}",
    )


def _require(holds: bool | np.bool_, rule: str) -> None:
    if not holds:
        raise AssertionError(rule)


def _check_index(store: BlockStore, keyed: NDArray[np.intp]) -> None:
    index = store.arrays.by_key
    _require(
        np.array_equal(find_all(index, index.keys[keyed]), keyed),
        "the key of each slot that is written or published leads to that slot",
    )
    _require(
        np.count_nonzero(index.entries) == len(keyed),
        "the index has no entry beyond the slots that are written or published",
    )


def _check_free_list(store: BlockStore, free: NDArray[np.intp]) -> None:
    book = store.arrays.ledger[0]
    chained = store.freed_last(store.capacity_blocks + 1).tolist()
    chained += range(book["fresh"], store.capacity_blocks)
    _require(sorted(chained) == free.tolist(), f"the free list is {chained}, FREE are {free}")
    _require(book["free"] == len(free), "the ledger counts the free slots")


def _rooms(store: BlockStore) -> NDArray[np.int64]:
    return store.shape.rooms_of(store.arrays.table["length"])


def check_extents(extents: Extents, rooms: Mapping[int, int]) -> None:
    """Check that the rows in ``rooms`` have their room, and that each hole is in its class."""
    rows, found, holes = extents.rows, {}, set()
    row = extents.first
    while row != extents.last:
        after, hole = int(rows["after"][row]), hole_after(extents.address, row)
        _require(rows["before"][after] == row, "neighbours name each other")
        _require(hole >= 0, f"the extents of {row} and {after} do not overlap")
        holes |= {(class_of(hole), row)} if hole else set()
        found[after], row = int(rows["room"][after]), after
    _require(found == {**rooms, extents.last: 0}, f"the extents are {found}, the rooms {rooms}")
    listed = set()
    for which in np.flatnonzero(extents.heads != NO_ROW).tolist():
        row = int(extents.heads[which])
        while row != NO_ROW:
            listed.add((which, row))
            row = int(rows["next"][row])
    _require(listed == holes, f"the classes list {listed}, the holes are {holes}")


def _check_room(store: BlockStore, used: NDArray[np.intp]) -> None:
    rooms = _rooms(store)[used]
    _require(store.stats().used_bytes == rooms.sum(), "used_bytes sums the rooms of the slots")
    _require(rooms.sum() <= store.shape.capacity_bytes, "the rooms fit the capacity")
    if store.extents is not None:
        resting = store.extents.rows["resting"][: store.capacity_blocks]
        _require((resting <= pins(store.arrays.table)).all(), "only a pin can rest")
        check_extents(store.extents, dict(zip(used.tolist(), rooms.tolist(), strict=True)))


def _check_pins(store: BlockStore) -> None:
    state, readers = states(store.arrays.table), pins(store.arrays.table)
    unpinnable = np.isin(state, [SlotState.FREE, SlotState.WRITING])
    _require(not readers[unpinnable].any(), "a slot that is free or being written has no pin")
    _require(readers[state == SlotState.CONDEMNED].all(), "a condemned slot is pinned")


def _check_shares(store: BlockStore) -> None:
    if not isinstance(store.policy, TenantShares):
        return
    state = states(store.arrays.table)
    owners, leaving = store.policy.owners_of(np.arange(len(state))), store.policy.leaving()
    published = state == SlotState.PUBLISHED
    _require(not leaving[~published].any(), "only a published block was chosen to leave")
    held = (state == SlotState.WRITING) | (published & ~leaving)
    for owner, figures in enumerate(store.policy.figures()):
        blocks = np.count_nonzero(published & (owners == owner))
        _require(figures.blocks == blocks, f"owner {owner} has {blocks} blocks")
        counted = _rooms(store)[held & (owners == owner)].sum() // store.shape.unit_bytes
        _require(store.policy.counted()[owner] == counted, f"{counted} units count for {owner}")


def _check_ledger(store: BlockStore) -> None:
    table, stats = store.arrays.table, store.stats()
    state = states(table)
    published = state == SlotState.PUBLISHED
    counted = {
        "blocks": np.count_nonzero(published),
        "bytes": int(table["length"][published].sum()),
        "pinned": np.count_nonzero(pins(table)),
        "writing": np.count_nonzero(state == SlotState.WRITING),
        "stored": stats.blocks + stats.evicted + stats.deleted,
    }
    for name, count in counted.items():
        _require(getattr(stats, name) == count, f"stats().{name} is {count}")
    guessed = (table["hold"] & _GUESSED) != 0
    _require(not guessed[~published].any(), "only a published block is marked as prefetched")
    guesses = store.guesses()
    _require(guesses.open == np.count_nonzero(guessed), "guesses().open counts the marked blocks")
    _require(guesses.open_bytes == table["length"][guessed].sum(), "open_bytes sums their lengths")
    used = state != SlotState.FREE
    _require(table["generation"][used].all(), "a slot in use has a generation")
