"""In a full tier only cache is displaced, and persistent blocks have a limit.

The log is real. Its threads, compaction and the clock take turns, so each seed has one outcome.
"""

import gc
import weakref
from contextlib import closing
from functools import partial
from itertools import count, product
from random import Random

import numpy as np
import pytest

from dpu_agent.cache.policy.classic import LruPolicy
from dpu_agent.cache.policy.tenant_shares import Owner, TenantShares
from dpu_agent.cache.shape import StoreShape
from dpu_agent.cache.store import BlockStore
from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.segments.volume import DirectoryVolume
from dpu_agent.tiers.lower_tier import key_rows, present
from dpu_agent.tiers.movers.mover import TierMover
from dpu_agent.tiers.ssd.cold_tier import ColdTier
from dpu_agent.tiers.ssd.retention import Situation
from dpu_agent.tiers.ssd.space import LogSpace
from tests.support.storage.segment_blocks import Memory, key_of
from tests.support.storage.turns import Turns

BLOCK_BYTES, SEGMENT_BYTES, SEGMENTS, BATCH = 32 << 10, 512 << 10, 8, 4
TURN_NS = 50_000_000
CACHE, PERSISTENT, HELD = KINDS = "cache", "persistent", "held"
SLOTS = {"bytes": 256, "slots": 48}
"""By what runs out first. Short and well compressed blocks run out of slots."""
FITTING = {"bytes": 84, "slots": 48}
"""The blocks with which the tier is at its limit, and has evicted none."""
MOST_PERSISTENT = {"bytes": 76, "slots": 38}
"""Four fifths of six segments, or of the slots."""


def lowest_store(slots, promised, *, has_shares):
    halves = [Owner(name, slots // 2, LruPolicy(slots)) for name in "ab"]
    policy = TenantShares(slots, halves) if has_shares else LruPolicy(slots)
    return BlockStore.lowest(
        StoreShape.of_equal_slots(slots, BLOCK_BYTES), policy, 1, None, promised
    )


class Files:
    def __init__(self, folder, limit, *, has_shares=False, seed=0):
        sizes = SEGMENTS * SEGMENT_BYTES, SEGMENT_BYTES, BLOCK_BYTES
        config = SegmentLogConfig((folder,), *sizes, direct="off")
        self._turns, self._rng, self._numbers, self._now = Turns(), Random(seed), count(), 0
        self._log = log = SegmentLog.open(config, DirectoryVolume, self._turns.workers())
        self.close, promised = log.close, np.zeros(SLOTS[limit], np.bool_)
        self.store = lowest_store(SLOTS[limit], promised, has_shares=has_shares)
        self.tier = ColdTier(self.store, log, partial(LogSpace, log))
        self._hot = lowest_store(BATCH, None, has_shares=has_shares)
        self._hot.arrays = self._hot.arrays._replace(may_refuse=False)
        self._memory = memory = Memory(BATCH * BLOCK_BYTES)
        self._checksum = memory.record(0, 1, BLOCK_BYTES).checksum
        memory.bytes[:] = np.tile(memory.bytes[:BLOCK_BYTES], BATCH)
        self._mover = TierMover(self._hot, self.tier, memory.address)
        self._mover._demotions._is_due = lambda _: False  # only ``put`` writes

    def put(self, kind, blocks, owner=0):
        """Write new blocks; return their keys, and how many of them the tier took."""
        keys, taken = key_rows([key_of(next(self._numbers)) for _ in range(blocks)]), 0
        lengths = np.full(BATCH, BLOCK_BYTES)
        for some in np.split(keys, blocks // BATCH):
            if kind == HELD:
                self.store.held.change(some, lengths, 1, 1)
            slots, _ = self._hot.reserve(some, lengths, owner)
            self._hot.publish(slots, np.full(BATCH, self._checksum, np.uint32), self._now)
            told = []
            self._mover.keep(some, lambda t=told: t.append(True), persistent=kind == PERSISTENT)
            while not told:
                self._turn()
            taken += self.count(some)
            self._hot.delete(some)
        return keys, taken

    def put_as_restore(self, kind, blocks):
        """Write blocks beyond the limit, as a backup or an earlier release may have them."""
        with self.tier.retention.restoring():
            return self.put(kind, blocks)[0]

    def delete(self, key):
        """Return whether the deletion is durable."""
        told = []
        self._mover.delete(key[None], told.append, self._now)
        while not told:
            self._turn()
        return told[0]

    def count(self, keys):
        return int(present(self.store, keys).sum())

    def _turn(self):
        self._now += TURN_NS
        self._mover.step(self._now)
        while self._turns.perform():
            pass
        if self._rng.random() < 1 / 3:
            self.tier.space.reclaimers[0].step()


@pytest.mark.slow
@pytest.mark.parametrize("has_shares", [False, True])
@pytest.mark.parametrize("limit", SLOTS)
@pytest.mark.parametrize(("old", "new"), list(product(KINDS, KINDS)))
def test_each_kind_displaces_only_cache(tmp_path, old, new, limit, has_shares):
    with closing(Files(tmp_path, limit, has_shares=has_shares, seed=old + new)) as files:
        olds = files.put_as_restore(old, FITTING[limit])
        before = files.count(olds)
        assert old == CACHE or before == len(olds)
        blocks = 16 if (new, limit) == (PERSISTENT, "slots") else 24  # within its share
        _, taken = files.put(new, blocks, owner=int(has_shares))
        if old == CACHE:
            assert (taken, files.count(olds) < before) == (blocks, True)
        else:
            assert files.count(olds) == before


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("limit", SLOTS)
def test_deletes_give_refused_persistent_blocks_their_room(tmp_path, limit, seed):
    most, rng = MOST_PERSISTENT[limit], Random(seed)
    with closing(Files(tmp_path, limit, seed=seed)) as files:
        kept = []
        for _ in range(8):
            keys, taken = files.put(PERSISTENT, 100)
            assert len(kept) + taken == most
            kept += list(keys[files.tier.is_promised(keys)])
            assert files.put(CACHE, 40)[1] == 40
            assert files.count(np.array(kept)) == most
            rng.shuffle(kept)
            assert all(files.delete(kept.pop()) for _ in range(rng.randrange(1, 20)))


@pytest.mark.parametrize("is_replicated", [False, True])
def test_persistent_blocks_stay_within_their_share_unless_they_are_replicas(
    tmp_path, is_replicated
):
    with closing(Files(tmp_path, "slots", has_shares=True)) as files:
        files.tier.retention.follow(Situation.REPLICATED, lambda: is_replicated)
        taken = [files.put(PERSISTENT, 48, owner)[1] for owner in (0, 1)]
        assert taken == ([38, 0] if is_replicated else [19, 19])


def test_marks_that_are_under_way_count_against_the_limit(tmp_path):
    with closing(Files(tmp_path, "slots")) as files:
        keys, told = files.put(CACHE, 48)[0], []
        for some in np.split(keys, 4):
            files.tier.promise(some, lambda: told.append(True))
        while len(told) < 4:
            files._turn()
        assert (files.tier.is_promised(keys).sum(), files.count(keys)) == (38, 48)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("limit", SLOTS)
def test_a_flood_of_cache_costs_nothing_and_leaves_room_to_be_made(tmp_path, limit, seed):
    with closing(Files(tmp_path, limit, seed=seed)) as files:
        kept = files.put(PERSISTENT, {"bytes": 56, "slots": 20}[limit])[0]
        held = files.put(HELD, 20)[0]
        files.put(CACHE, 400)  # for longer than refused writes wait
        assert (files.count(kept), files.count(held)) == (len(kept), len(held))
        assert files.put(PERSISTENT, 8)[1] == 8


@pytest.mark.slow
@pytest.mark.parametrize("has_shares", [False, True])
@pytest.mark.parametrize("limit", SLOTS)
def test_cache_turns_over_beside_persistent_blocks_beyond_their_share(tmp_path, limit, has_shares):
    with closing(Files(tmp_path, limit, has_shares=has_shares)) as files:
        kept = files.put_as_restore(PERSISTENT, {"bytes": 56, "slots": 28}[limit])
        cache, taken = files.put(CACHE, 200, owner=int(has_shares))
        # The first batch shares a segment with persistent blocks, which is never reused.
        assert (taken, files.count(cache[BATCH:100]), files.count(kept)) == (200, 0, len(kept))
        if not has_shares:
            assert (files.put(PERSISTENT, 8)[1], files.count(kept)) == (8, len(kept))


@pytest.mark.slow
@pytest.mark.parametrize("blocks", [64, 76, 84])
def test_deletes_of_cache_cost_no_persistent_block(tmp_path, blocks):
    with closing(Files(tmp_path, "bytes")) as files:
        kept, cache = [], []
        for _ in range(blocks // BATCH):
            kept += list(files.put_as_restore(PERSISTENT, BATCH))
            cache += list(files.put(CACHE, BATCH)[0])
        cache += list(files.put(CACHE, 100)[0])
        before = files.count(np.array(kept))
        durable = list(map(files.delete, cache))
        assert (before, files.count(np.array(kept)), sum(durable)) == (blocks, blocks, len(cache))


def test_cache_beyond_a_share_takes_no_cache_from_within_another(tmp_path):
    with closing(Files(tmp_path, "slots", has_shares=True)) as files:
        kept, theirs = files.put_as_restore(PERSISTENT, 32), files.put(CACHE, 16, owner=1)[0]
        assert (files.put(CACHE, 16)[1], files.count(kept), files.count(theirs)) == (0, 32, 16)


@pytest.mark.parametrize("has_shares", [False, True])
def test_a_lowest_tier_in_memory_refuses_cache_rather_than_evict_held_blocks(has_shares):
    store, lengths = lowest_store(8, None, has_shares=has_shares), np.full(8, BLOCK_BYTES)
    held, cache = np.split(key_rows(list(map(key_of, range(16)))), 2)
    store.held.change(held, lengths, 1, 1)
    store.publish(store.reserve(held, lengths)[0], np.zeros(8, np.uint32), 0)
    assert (store.reserve(cache, lengths, int(has_shares))[0] == -1).all()
    assert present(store, held).all()


def test_a_hold_covers_its_keys_up_to_their_room():
    held, keys = lowest_store(8, None, has_shares=False).held, key_rows([*map(key_of, range(600))])
    rooms = np.full(600, BLOCK_BYTES)
    held.change(keys[:400], rooms[:400], 1, 1)
    held.change(keys[:100], rooms[:100], 1, -1)
    assert np.flatnonzero(held.protects(keys, rooms)).tolist() == list(range(100, 400))
    assert not held.protects(keys, rooms + 1).any()


def test_held_keys_keep_the_lock_of_their_store_alive():
    store = lowest_store(8, None, has_shares=False)
    held, lock = store.held, weakref.ref(store._gate)
    del store
    gc.collect()
    assert lock() is not None
    assert held.change(key_rows([key_of(0)]), np.full(1, BLOCK_BYTES), 1, 1) == BLOCK_BYTES
