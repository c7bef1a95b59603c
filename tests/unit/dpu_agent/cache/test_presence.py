"""The reported changes of an agent's stores, against differences of sets."""

from __future__ import annotations

import numpy as np
import pytest

from dpu_agent.cache._presence_kernels import SLOTS_AT_ONCE
from dpu_agent.cache._source_kernels import owner_number
from dpu_agent.cache.presence import PresentBlocks
from dpu_agent.cache.store import BlockStore
from tests.support.blocks import random_keys
from tests.support.storage.plain_stores import make_store, names, put

KEYS = random_keys(40)


def told(blocks: PresentBlocks, known: set[bytes]) -> set[bytes]:
    """Apply the next scan to ``known``, and check that no reported change is redundant."""
    for changes in blocks.changes():
        removed, stored = names(changes.removed), names(changes.stored)
        assert removed <= known
        known = known - removed
        assert not stored & known
        known = known | stored
    assert known == names(blocks.everything().stored)
    assert len(blocks) == len(known)
    return known


def there(*stores: BlockStore) -> set[bytes]:
    return {key.tobytes() for key in KEYS if any(s.exist(key[None])[0] == 0 for s in stores)}


def test_blocks_come_and_go_and_nothing_is_told_twice() -> None:
    store = make_store()
    blocks = PresentBlocks([store], seed=1)
    put(store, KEYS[:3])
    known = told(blocks, set())
    assert known == names(KEYS[:3])
    assert list(blocks.changes()) == []
    store.delete(KEYS[:1])
    put(store, KEYS[3:4])
    assert told(blocks, known) == names(KEYS[1:4])


def test_a_block_that_is_only_being_written_is_not_there() -> None:
    store = make_store()
    blocks = PresentBlocks([store], seed=1)
    slots, _ = store.reserve(KEYS[:1], np.full(1, 128))
    assert told(blocks, set()) == set()
    store.publish(slots, np.zeros(1, np.uint32), 0)
    assert told(blocks, set()) == names(KEYS[:1])


def test_a_block_is_removed_when_it_has_left_all_tiers() -> None:
    upper, lower = make_store(), make_store()
    blocks = PresentBlocks([upper, lower], seed=1)
    put(upper, KEYS[:2])
    known = told(blocks, set())
    put(lower, KEYS[:2])
    upper.delete(KEYS[:2])
    assert told(blocks, known) == known
    lower.delete(KEYS[:1])
    assert told(blocks, known) == names(KEYS[1:2])


def test_each_block_has_the_number_of_its_namespace() -> None:
    store = make_store()
    blocks = PresentBlocks([store], seed=1)
    put(store, KEYS[:2], source=5)
    put(store, KEYS[2:4], source=65535)
    (changes,) = blocks.changes()
    sources = dict(zip(map(bytes, changes.stored), changes.sources.tolist(), strict=True))
    assert [sources[bytes(key.view(np.int64))] for key in KEYS[:4]] == [5, 5, 65535, 65535]
    assert (store.owners(store.pin(KEYS[:1], 0)) == owner_number(0, 5)).all()


def test_without_notes_blocks_have_no_namespace() -> None:
    store = make_store(notes=False)
    blocks = PresentBlocks([store], seed=1)
    put(store, KEYS[:2], source=5)
    (changes,) = blocks.changes()
    assert changes.sources.tolist() == [0, 0]


def test_more_changes_than_there_is_room_for_come_in_parts() -> None:
    count = 3 * SLOTS_AT_ONCE
    store = make_store(count)
    blocks = PresentBlocks([store], seed=1)
    first, second = random_keys(count, 2), random_keys(count, 3)
    put(store, first)
    known = told(blocks, set())
    assert known == names(first)
    put(store, second)
    assert told(blocks, known) == names(second)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_whatever_happens_the_last_look_is_right(seed: int) -> None:
    rng = np.random.default_rng(seed)
    stores = [make_store(6), make_store(10), make_store(16)]
    blocks, known = PresentBlocks(stores, seed), set[bytes]()
    for _ in range(60):
        for _ in range(int(rng.integers(4))):
            store = stores[rng.integers(len(stores))]
            keys = KEYS[rng.choice(len(KEYS), int(rng.integers(1, 6)), replace=False)]
            if rng.random() < 0.3:
                store.delete(keys)
            else:
                put(store, keys)
        known = told(blocks, known)
        assert known == there(*stores)
