"""A full SSD tier: victims stay readable, and each directory reclaims ahead of need."""

import sys
from collections import Counter
from contextlib import ExitStack, closing
from itertools import product
from random import Random

import numpy as np
import pytest

from dpu_agent.cache.policy.registry import POLICIES
from dpu_agent.segments.upkeep import span_reader
from dpu_agent.tiers.movers.write_down import IDLE_NS
from dpu_agent.tiers.ssd import reclaimer
from dpu_agent.tiers.ssd.retention import PERSISTENT, UNSURE, Incoming, Retention, Situation
from tests.support.storage.full_tier import SteppedTier, keys_of

slow = pytest.mark.slow


@pytest.fixture
def new_tier(tmp_path, monkeypatch):
    for sync in ("os.fsync", "os.fdatasync"):  # no power fails here
        monkeypatch.setattr(sync, lambda _: None)
    monkeypatch.setattr(reclaimer, "_SHORT_COPY_BYTES", 0)  # the segments have only 1 MiB
    with ExitStack() as stack:
        yield lambda name="a", **options: stack.enter_context(
            closing(SteppedTier(tmp_path / name, **options))
        )


@pytest.mark.parametrize("holding", list(product([False, True], repeat=3)))
def test_no_situation_lets_a_block_evict_a_persistent_one(holding):
    retention = Retention()
    special = Situation.RESTORING, Situation.REPLICATED, Situation.SQUEEZED
    for situation, holds in zip(special, holding, strict=True):
        retention.follow(situation, lambda holds=holds: holds)
    for incoming in Incoming:
        rule = retention.rule_for(incoming)
        is_kept = incoming is Incoming.KEPT
        assert not rule.victims & PERSISTENT
        assert bool(rule.victims & UNSURE) == (not holding[2])
        assert rule.crosses_shares == (is_kept and holding[1])


def test_a_victim_stays_readable_and_a_use_protects_it_again(new_tier):
    tier = new_tier()
    tier.put(range(tier.blocks))
    victims = tier.unprotected()
    assert len(victims) > tier.blocks // 16
    assert tier.has(victims).all()
    tier.use(victims[:20])
    tier.put(range(tier.blocks, tier.blocks * 3 // 2))
    assert tier.has(victims[:20]).all()
    assert not tier.has(victims[-20:]).any()
    tier.check()


@slow
@pytest.mark.parametrize("directories", [1, 3])
def test_unread_cache_turns_over_without_a_copy_or_a_tombstone(new_tier, directories):
    tier = new_tier(directories=directories, segments=64)
    tier.put(range(2 * tier.blocks))
    usage = tier.log.usage()
    assert usage.live_bytes > 0.9 * usage.capacity_bytes
    assert usage.compacted_bytes == 0
    assert usage.written_bytes < 1.03 * usage.user_bytes
    assert not tier.has(range(tier.blocks // 2)).any()


@slow
@pytest.mark.parametrize("is_late", [False, True])
def test_protected_cache_is_copied_only_while_no_write_waits(new_tier, is_late):
    tier = new_tier()
    tier.is_late = is_late
    for first in range(0, 2 * tier.blocks, tier.batch):
        tier.put(range(first, first + tier.batch))
        tier.use(range(0, first, 8))
    assert (tier.log.usage().compacted_bytes == 0) == is_late
    assert (tier.tier.forced_evictions() > 0) == is_late
    assert tier.has(range(0, 2 * tier.blocks, 8)).all() != is_late


@slow
@pytest.mark.parametrize("is_late", [False, True])
def test_a_flood_takes_no_cache_from_within_another_share(new_tier, is_late):
    tier = new_tier(shares=2)
    tier.is_late = is_late
    for first in range(0, 3 * tier.blocks, tier.batch):
        tier.put([first], owner=1)
        tier.put(range(first + 1, first + tier.batch))
    assert tier.has(range(0, 3 * tier.blocks, tier.batch)).all()


@slow
def test_a_quiet_tenant_at_its_share_loses_no_protected_block(new_tier):
    tier = new_tier(shares=2, segments=8)
    tier.is_late = True
    tier.put(quiet := range(tier.blocks // 2), owner=1)
    for first in range(tier.blocks, 3 * tier.blocks, tier.batch):
        tier.use(range(first - tier.blocks // 4, first, 3))
        tier.put(range(first, first + tier.batch))
    share = tier.store.owner_figures()[1]
    assert tier.store.policy.counted()[1] >= 0.25 * tier.blocks
    assert tier.has(quiet).sum() == share.blocks


@slow
@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize("kind", ["persistent", "held", "pinned"])
def test_a_victim_that_is_needed_after_all_is_copied(new_tier, kind, is_late):
    tier = new_tier()
    tier.is_late = is_late
    tier.put(range(tier.blocks))
    needed = tier.unprotected()[::3]
    if kind == "persistent":
        tier.put(needed, persistent=True)
    elif kind == "held":
        tier.store.held.change(keys_of(needed), np.full(len(needed), tier.block_bytes), 1, 1)
    else:
        tier.mover.hold_copies(keys_of(needed))
    tier.put(range(tier.blocks, 3 * tier.blocks))
    assert tier.has(needed).all()
    tier.check()


def test_a_block_that_is_deleted_between_eviction_and_reuse_never_returns(new_tier):
    tier = new_tier()
    tier.put(range(tier.blocks * 3 // 4))
    (directory,) = tier.reclaimers
    tier.reclaimers = []
    directory.aim_at(tier.config.capacity_bytes, is_due=True)
    assert directory.step()
    tier.turn()
    assert not tier.has([0, 1]).any()
    tier.delete([0])
    tier.close()
    assert new_tier().has([0, 1]).tolist() == [False, True]


def test_full_files_lose_no_block_before_the_first_write(new_tier):
    tier = new_tier()
    tier.reclaimers = []
    count = 0
    while tier.log.compactors[0].room().free_bytes > 8 * tier.block_bytes:
        tier.put(range(count, count := count + 4))
    tier.close()
    tier = new_tier()
    for _ in range(3):
        tier.reclaimers[0].tidy(1 << 30)
        tier.reclaimers[0].wakeup.set()
        tier.turn()
    assert tier.has(range(count)).all()
    tier.put(range(count, 2 * count))
    assert tier.has(range(count * 3 // 2, 2 * count)).all()


@slow
def test_cache_is_dropped_rather_than_wait_for_the_copies_of_persistent_blocks(
    new_tier, monkeypatch
):
    tier = new_tier()
    for module in (reclaimer, span_reader):
        monkeypatch.setattr(module, "STEP_BYTES", tier.block_bytes)
    (directory,) = tier.reclaimers
    tier.reclaimers = []
    count = 0
    while tier.log.compactors[0].room().free_bytes > 12 * tier.block_bytes:
        tier.put(range(count, count + 4), persistent=True)
        tier.put(range(count + 4, count := count + 8))
    tier.store_in_memory(keys := keys_of(range(count, count + 4 * tier.batch)))
    tier.mover.keep(keys[-tier.batch :], lambda: None)
    tier.hot.arrays.ledger["waiting"] = 1
    with tier.tier.retention.sparing(keys[: 2 * tier.batch : 2]):
        for _ in range(4):
            tier.turn()
            directory.step()
    assert tier.mover.figures.dropped > 0
    assert not tier.hot.exist(keys[: 2 * tier.batch : 2]).any()
    assert tier.has(range(0, count, 8)).all()


@slow
def test_an_added_directory_causes_few_copies(new_tier):
    tier = new_tier()
    tier.put(range(tier.blocks))
    tier.close()
    tier = new_tier(directories=2)
    tier.put(range(tier.blocks, 3 * tier.blocks))
    assert tier.log.usage().compacted_bytes < 0.05 * tier.log.usage().user_bytes


@slow
@pytest.mark.parametrize("is_hot", [False, True])
def test_write_down_repeats_only_the_copies_that_the_policy_had_protected(new_tier, is_hot):
    tier = new_tier()
    tier.writes_down = True
    tier.is_late = True

    def idle():
        tier.now += IDLE_NS
        for _ in range(8):
            tier.turn()

    tier.store_in_memory(keys_of([0]))
    idle()
    assert tier.has([0]).all()
    for first in range(1, 2 * tier.blocks, tier.batch):
        tier.put(range(first, first + tier.batch))
        tier.use(range(0, first if is_hot else 0, 8))
    assert not tier.has([0]).any()
    idle()
    assert tier.has([0]).all() == is_hot


def lines_of_a_turnover(tier):
    """Count the runs of each of the agent's lines, beside a use of every fourth block."""
    lines = Counter()

    def trace(frame, *_):
        name = frame.f_code.co_filename
        lines[name, frame.f_lineno] += "/dpu_agent/" in name and not name.endswith("_kernels.py")
        return trace

    former = sys.gettrace()
    try:
        for first in range(0, 3 * tier.blocks, tier.batch):
            sys.settrace(trace if first >= 2 * tier.blocks else former)
            tier.put(range(first, first + tier.batch))
            tier.use(range(first - tier.blocks // 2, first - tier.blocks // 2 + tier.batch, 4))
    finally:
        sys.settrace(former)
    assert tier.log.usage().compacted_bytes > 0
    return lines


@slow
def test_writing_and_reclaiming_take_no_python_for_each_block(new_tier):
    few = new_tier("few", block_bytes=16 << 10)
    many = new_tier("many", block_bytes=4 << 10)
    growth = lines_of_a_turnover(many) - lines_of_a_turnover(few)
    # Searches grow a little. A line for each copy would grow by a quarter.
    assert max(growth.values()) < (many.blocks - few.blocks) / 5, growth.most_common(8)


@slow
@pytest.mark.parametrize("policy", POLICIES)
def test_random_work_keeps_persistent_blocks_and_deletions(new_tier, policy):
    rng = Random(policy)
    options = {"policy": policy, "directories": rng.choice([1, 2]), "shares": rng.choice([0, 2])}
    tier = new_tier(segments=8, **options)
    kept = set()
    deleted = set()
    for first in range(0, 4 * tier.blocks, tier.batch):
        tier.is_late = rng.random() < 0.5
        tier.put(range(first, first + tier.batch), owner=rng.randrange(options["shares"] or 1))
        recent = range(max(0, first - tier.blocks), first + tier.batch)
        tier.use(rng.sample(recent, 6))
        if len(kept) < tier.blocks // 8:
            tier.put([number := rng.choice(recent)], persistent=True)
            if tier.has([number]).all():
                kept.add(number)
                deleted.discard(number)
        tier.delete([number := rng.choice(recent)])
        kept.discard(number)
        deleted.add(number)
        if rng.random() < 0.03:
            tier.close()
            tier = new_tier(segments=8, **options)
        assert tier.has([*kept]).all()
        assert not tier.has([*deleted]).any()
    assert len(kept) > 20
    tier.check()
