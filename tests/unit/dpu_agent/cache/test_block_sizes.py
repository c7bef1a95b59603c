"""A store of mixed sizes: its shape, its evictions, its shares and its policies' plans."""

from __future__ import annotations

import random

import numpy as np
import pytest

from dpu_agent.cache.policy.registry import POLICIES, make_policy
from dpu_agent.cache.shape import StoreShape, longest_block_bytes
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.opening import Offload
from kvlane.capsule import KeyStatus
from kvlane.kernels.native.calls import Callbacks
from kvlane.namespace import Namespace
from tests.support.policies.shares import lru_shares
from tests.support.storage.sized_store import PAGE, SizedStore
from tests.support.storage.store_invariants import check_invariants

KIB, MIB, GIB = 1 << 10, 1 << 20, 1 << 30


@pytest.mark.parametrize(
    ("capacity", "longest", "least"),
    [
        (64 * KIB, 64 * KIB, PAGE),
        (4 * MIB, MIB, PAGE),
        (96 * MIB, 12 * MIB, PAGE),
        (GIB, 128 * MIB, PAGE),
        (4 * GIB, 256 * MIB, 16 * KIB),
        (64 * GIB, 256 * MIB, 16 * KIB),
        (1024 * GIB, 256 * MIB, 256 * KIB),
        (65536 * GIB, 256 * MIB, MIB),
    ],
)
def test_the_limits_follow_from_the_capacity(capacity, longest, least):
    shape = StoreShape.of_tier(capacity, longest_block_bytes(capacity))
    assert (shape.block_bytes, shape.least_bytes, shape.slots) == (
        longest,
        least,
        capacity // least,
    )


@pytest.mark.parametrize("block_bytes", [64, 1001, 4096, 5000, 68 * KIB, MIB + 92])
@pytest.mark.parametrize("blocks", [1, 7, 1 << 24])
def test_a_stated_limit_holds_as_many_blocks_as_equal_slots_did(block_bytes, blocks):
    shape = StoreShape.of_tier(blocks * block_bytes, block_bytes, block_bytes)
    assert shape.room_of(block_bytes) == block_bytes
    assert shape.slots >= shape.capacity_bytes // block_bytes == blocks


def checkered(pages=64, **options):
    """Fill a store with single pages, and make the even ones the oldest."""
    rig = SizedStore(pages, **options)
    for number in range(pages):
        rig.put(number, PAGE)
    for number in range(1, pages, 2):
        rig.read(number)
    return rig


def test_a_large_block_evicts_the_oldest_blocks_and_not_its_neighbours():
    rig = checkered()
    assert rig.put(100, 8 * PAGE) == KeyStatus.OK
    gone = sorted(set(range(64)) - set(rig.held()))
    assert gone == list(range(0, 2 * len(gone), 2))
    assert 8 <= len(gone) <= 13
    assert all(map(rig.read, rig.held()))


def test_free_bytes_are_gathered_without_an_eviction():
    rig = checkered()
    for number in range(0, 64, 2):
        rig.store.delete(rig.key(number))
    assert rig.put(100, 32 * PAGE, evicts=False) == KeyStatus.OK
    assert all(map(rig.read, [100, *range(1, 64, 2)]))
    assert rig.store.free_bytes == 0


def test_pins_that_leave_no_stretch_refuse_a_block_without_emptying_the_store():
    rig = checkered()
    for number in range(1, 64, 6):
        rig.pin(number)
    assert rig.put(100, 8 * PAGE) == KeyStatus.NO_SPACE
    assert len(rig.held()) >= 64 - 13
    assert rig.put(101, 5 * PAGE) == KeyStatus.OK
    check_invariants(rig.store)


def test_a_resting_pin_keeps_its_block_but_lets_it_move():
    rig = checkered()
    pinned = {number: rig.pin(number) for number in range(0, 64, 4)}
    rig.store.let_move(slots := np.array(list(pinned.values())), may=True)
    assert rig.put(100, 40 * PAGE) == KeyStatus.OK
    rig.store.let_move(slots, may=False)
    for number, slot in pinned.items():
        rig.check_and_unpin(number, slot)
    check_invariants(rig.store)


@pytest.mark.parametrize("seed", range(5))
def test_one_batch_can_fill_a_store_that_holds_other_sizes(seed):
    rng, rig = random.Random(seed), SizedStore(64)
    for number in range(60):
        rig.put(number, rng.randint(1, 4 * PAGE))
        rig.read(rng.randint(0, number))
    keys = np.vstack([rig.key(100 + number) for number in range(16)])
    assert not rig.store.reserve(keys, np.full(16, 4 * PAGE))[1].any()
    check_invariants(rig.store)


def test_a_block_whose_move_fails_is_removed():
    callbacks = Callbacks()
    rig = checkered(copier=callbacks.add(lambda *_: -1))
    assert rig.put(100, 8 * PAGE) == KeyStatus.OK
    assert all(map(rig.read, rig.held()))
    check_invariants(rig.store)


def test_an_idle_share_loses_nothing_to_larger_blocks_between_its_own():
    rig = SizedStore(256, lru_shares(256, [0.5]))
    for number in range(256):
        rig.put(number, PAGE, owner=number % 2)
    for number in range(1000, 1100):
        assert rig.put(number, (5 + number % 20) * PAGE) == KeyStatus.OK
    assert all(map(rig.read, range(1, 256, 2)))
    assert [(each.share_bytes, each.used_bytes) for each in rig.store.shares()][1] == (
        128 * PAGE,
    ) * 2
    check_invariants(rig.store)


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(POLICIES))
def test_a_policy_with_spare_slots_hits_as_it_does_with_just_enough(name):
    def hits(rig, length):
        rng, found = random.Random(1), 0
        for _ in range(1500):
            number = int(rng.paretovariate(0.3)) % 400
            found += rig.read(number) or rig.put(number, length) < 0
        return found

    exact, spare = SizedStore(40, make_policy(name, 40)), SizedStore(40 * 16, name)
    assert hits(spare, 16 * PAGE) == pytest.approx(hits(exact, PAGE), rel=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("head_dim", [0, 2, 7, 80, 128])
@pytest.mark.parametrize("steps", ["int4", "int8", "fp8-e4m3", "zstd,crc32c"])
def test_the_reserved_room_holds_every_frame_closely(steps, head_dim):
    namespace = Namespace(kv_dtype="bfloat16", head_dim=head_dim)
    pipeline = Offload(OffloadConfig()).pipeline_for(namespace, steps, GIB)
    fixed, per_mib = pipeline.frame_bound
    for length in (*range(2, 600, 2), *(2 * int(1.37**power) for power in range(20, 63))):
        reserved = fixed + (length * per_mib >> 20)
        assert pipeline.bound(length) <= reserved <= pipeline.bound(length) * 1.001 + 16
