"""The published fingerprints of an agent's tiers, against the stores' keys."""

import numpy as np
import pytest

from dpu_agent.cluster.directory import block_changes
from dpu_agent.cluster.directory.block_changes import BlockChanges
from dpu_agent.cluster.protocol.placement.homes import fingerprints_of
from tests.support.blocks import random_keys
from tests.support.storage.plain_stores import make_store, put

KEYS = random_keys(40)


def prints(keys):
    return set(fingerprints_of(keys).tolist())


class Rig:
    def __init__(self, *capacities):
        self.stores = [*map(make_store, capacities)]
        self.held, self.removed = set(), set()
        self.blocks = BlockChanges(self.stores, self._holds, self._publish)

    def _holds(self, fingerprints):
        return np.isin(fingerprints, [*self.held])

    def _publish(self, stored, removed):
        assert set(stored.tolist()) <= self.present()
        self.removed |= set(removed.tolist())
        self.held = self.held - set(removed.tolist()) | set(stored.tolist())

    def present(self):
        return prints(np.concatenate([KEYS[store.exist(KEYS) == 0] for store in self.stores]))

    def look(self, *, may_walk=True):
        list(self.blocks.look(may_walk=may_walk))

    def settle(self):
        while self.blocks.has_changed:
            self.look()
        assert self.held == self.present()

    def delete(self, keys):
        for store in self.stores:
            store.delete(keys)
        self.blocks.retract(fingerprints_of(keys))

    def move(self, keys, source, target):
        keys = keys[source.exist(keys) == 0]
        put(target, keys)
        source.delete(keys[target.exist(keys) == 0])


def wrap_ring(store):
    store.arrays.ledger["changed"] += len(store.changed_slots) + 1


@pytest.fixture(autouse=True)
def short_steps(monkeypatch):
    monkeypatch.setattr(block_changes, "STEP_SLOTS", 4)


def test_a_walk_goes_in_pieces_and_a_new_block_does_not_wait_for_it():
    rig = Rig(40)
    put(rig.stores[0], KEYS[:30])
    rig.blocks = BlockChanges(rig.stores, rig._holds, rig._publish)
    rig.look()
    assert (len(rig.held), rig.blocks.is_walking) == (4, True)
    put(rig.stores[0], KEYS[30:31])
    rig.look(may_walk=False)
    assert rig.held == prints(KEYS[26:31])
    rig.settle()


def test_a_block_that_moves_up_during_a_look_is_not_removed():
    rig = Rig(8, 8)
    upper, lower = rig.stores
    put(lower, KEYS[:1])
    rig.settle()
    put(upper, KEYS[1:2])
    next(steps := rig.blocks.look(may_walk=False))
    rig.move(KEYS[:1], lower, upper)
    list(steps)
    rig.settle()
    assert not rig.removed


def test_a_block_that_moves_unnoted_is_not_removed():
    rig = Rig(8, 40)
    upper, lower = rig.stores
    put(upper, KEYS[:1])
    rig.settle()
    rig.move(KEYS[:1], upper, lower)
    put(lower, KEYS[1:])
    wrap_ring(lower)
    rig.settle()
    assert not rig.removed


def test_a_retracted_block_that_returns_to_its_slot_is_published_again():
    rig = Rig(1)
    put(rig.stores[0], KEYS[:1])
    rig.settle()
    rig.delete(KEYS[:1])
    assert not rig.held
    put(rig.stores[0], KEYS[:1])
    rig.settle()
    rig.stores[0].delete(KEYS[:1])
    rig.settle()


def test_losses_wait_for_a_walk_only_up_to_a_limit(monkeypatch):
    monkeypatch.setattr(block_changes, "_MOST_WAITING_LOSSES", 3)
    rig = Rig(8)
    put(rig.stores[0], KEYS[:8])
    rig.look(may_walk=False)
    rig.stores[0].delete(KEYS[:8])
    for _ in range(2):
        rig.look(may_walk=False)
    assert len(rig.held) == 3


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_the_published_blocks_are_the_stored_ones_after_any_story(seed):
    rng, rig, steps = np.random.default_rng(seed), Rig(6, 10, 16), iter(())
    deleted = set()
    for turn in range(1, 401):
        one, other = rng.permutation(rig.stores)[:2]
        keys = KEYS[rng.choice(len(KEYS), rng.integers(1, 6), replace=False)]
        match rng.integers(12):
            case 0 | 1 | 2:
                put(one, keys)
                deleted -= prints(keys)
            case 3:
                one.delete(keys)
            case 4:
                rig.delete(keys)
                deleted |= prints(keys)
            case 5 | 6:
                rig.move(keys, one, other)
            case 7 if seed % 2:
                wrap_ring(one)
            case 8:  # the look before it may be unfinished
                steps = rig.blocks.look(may_walk=rng.random() < 0.7)
            case _:
                for _ in range(rng.integers(6)):
                    next(steps, None)
        assert not deleted & rig.held
        if turn % 40 == 0:
            steps = iter(())
            rig.settle()
    rig.delete(KEYS)
    rig.settle()
    assert not rig.blocks._surplus


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_moves_between_looks_remove_no_block(seed):
    rng, rig = np.random.default_rng(seed), Rig(40, 40, 40)
    put(rig.stores[2], KEYS)
    for _ in range(100):
        one, other = rng.permutation(rig.stores)[:2]
        rig.move(KEYS[rng.random(len(KEYS)) < 0.3], one, other)
        if rng.random() < 0.1:
            wrap_ring(other)
        if rng.random() < 0.7:
            rig.look()
    rig.settle()
    assert not rig.removed
