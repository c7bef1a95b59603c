"""The cursor over stores, the ring of changed slots, and sets of keys."""

from itertools import pairwise

import numpy as np
import pytest

from dpu_agent.base.key_set import KeySet
from dpu_agent.cache import cursor
from dpu_agent.cache._slot_kernels import RING_SLOTS
from dpu_agent.cache.presence import PresentBlocks
from tests.support.blocks import random_keys
from tests.support.storage.plain_stores import make_store, names, put


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("once", [True, False])
def test_no_block_is_missed_while_blocks_move_down(monkeypatch, seed, once):
    monkeypatch.setattr(cursor, "PIECE_SLOTS", 7)
    rng, keys = np.random.default_rng(seed), random_keys(60)
    stores = [make_store(60) for _ in range(3)]
    put(stores[0], keys, source=9)
    found = set()
    for piece in cursor.pieces(stores, once=once):
        found |= names(piece.keys)
        assert (piece.owners >> 8 == 9).all()
        for upper, lower in pairwise(stores):
            moving = keys[(upper.exist(keys) == 0) & (rng.random(len(keys)) < 0.1)]
            put(lower, moving, source=9)
            upper.delete(moving[::2])
    assert found == names(keys)


def test_a_block_in_two_tiers_comes_once_from_the_lower():
    stores, keys = [make_store(), make_store()], random_keys(3)
    put(stores[0], keys)
    put(stores[1], keys[1:])
    assert [names(each.keys) for each in cursor.pieces(stores)] == [
        names(keys[:1]),
        names(keys[1:]),
    ]
    copies = [rows.tolist() for _, rows in cursor.copies_of(stores, keys[[2, 0, 2]])]
    assert copies == [[0, 1, 2], [0, 2]]


def test_a_change_costs_one_slot_until_the_ring_wraps():
    store, keys = make_store(RING_SLOTS + 10), random_keys(RING_SLOTS + 1)
    changed, blocks = cursor.ChangedSlots(store), PresentBlocks([store], seed=1)
    assert list(blocks.changes()) == []
    put(store, keys)
    assert changed.take() is None
    assert sum(len(each.stored) for each in blocks.changes()) == len(keys)
    store.delete(keys[77:78])
    assert changed.take().tolist() == [77]
    assert [names(each.removed) for each in blocks.changes()] == [names(keys[77:78])]
    assert (changed.has_any, blocks.has_changed) == (False, False)


@pytest.mark.parametrize("seed", range(3))
def test_a_key_set_equals_a_set(seed):
    rng, keys, model = np.random.default_rng(seed), np.zeros((4096, 32), np.uint8), set()
    keys.view(np.uint16)[:, rng.integers(16)] = np.arange(len(keys))  # they differ in few bits
    found = KeySet()
    for _ in range(60):
        rows = rng.integers(len(keys), size=rng.integers(100))
        assert found.add(keys[rows]).tolist() == [row not in model for row in rows.tolist()]
        model.update(rows.tolist())
    assert np.flatnonzero(found.has(keys)).tolist() == sorted(model)
    assert len(found) == len(model)
