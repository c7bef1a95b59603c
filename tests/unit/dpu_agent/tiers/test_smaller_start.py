"""A start that lacks room for persistent or held blocks needs consent, and records the loss."""

import errno
import re
import time
from contextlib import closing
from functools import partial

import pytest

from dpu_agent.base import mirrored_file
from dpu_agent.cache.policy.classic import LruPolicy
from dpu_agent.cache.policy.tenant_shares import Owner, TenantShares
from dpu_agent.cache.store import BlockStore
from dpu_agent.segments.layout import EntryFlags
from dpu_agent.segments.requests import Record
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.tiers.lower_tier import key_rows
from dpu_agent.tiers.ssd.cold_tier import TenantIds
from dpu_agent.tiers.ssd.discard_record import DiscardRecord
from dpu_agent.tiers.ssd.nvme import NvmeTier, log_config_of
from kvlane.base.settings.agent_settings import NvmeConfig
from kvlane.errors import ConfigError, StorageError
from tests.support.storage.segment_blocks import Memory, append, key_of

BLOCK_BYTES, SEGMENT_BYTES = 16 << 10, 256 << 10
CACHE, PERSISTENT, HELD = range(100), range(100, 180), range(180, 200)


def config_of(folder, blocks):
    return NvmeConfig(str(folder), blocks * BLOCK_BYTES, segment_bytes=SEGMENT_BYTES)


def halves(_name, slots):
    return TenantShares(slots, [Owner(name, slots // 2, LruPolicy(slots)) for name in "ab"])


def started(folder, blocks, **options):
    hot = BlockStore(capacity_blocks=1, block_bytes=BLOCK_BYTES, policy=LruPolicy(1), seed=1)
    start = partial(NvmeTier, config_of(folder, blocks), hot, 0, seed=2, clock=time.monotonic_ns)
    return closing(start(held_keys=lambda _: set(map(key_of, HELD)), **options))


def count(tier, numbers):
    return tier.count(key_rows(list(map(key_of, numbers))))


@pytest.fixture
def folder(tmp_path):
    """The second tenant has the held blocks and the last ten persistent ones."""
    config, memory = log_config_of(config_of(tmp_path, 400), BLOCK_BYTES), Memory(BLOCK_BYTES)
    one = memory.record(0, 1, BLOCK_BYTES)
    records = [
        Record(
            key_of(number),
            one.address,
            one.length,
            one.checksum,
            tenant=int(number >= 170),
            flags=EntryFlags.PERSISTENT if number in PERSISTENT else 0,
        )
        for number in range(200)
    ]
    with closing(SegmentLog.open(config)) as log:
        append(log, records)
    return tmp_path


def test_a_refused_start_costs_no_block_and_names_a_capacity_that_fits(folder):
    for _ in range(2):
        with pytest.raises(ConfigError, match="36 of 100 persistent or held blocks") as refusal:
            started(folder, 64)
    mebibytes = int(re.search(r"nvme\.capacity_bytes to (\d+)MiB", str(refusal.value))[1])
    with started(folder, (mebibytes << 20) // BLOCK_BYTES) as tier:
        assert (count(tier, range(200)), tier.discarded_ever) == (200, 0)


def test_consent_lasts_for_one_start(folder):
    (folder / "accept-loss").touch()
    with started(folder, 400):
        pass
    with pytest.raises(ConfigError, match="accept-loss"):
        started(folder, 64)


def test_a_loss_is_on_the_disk_before_the_first_delete(folder, monkeypatch):
    (folder / "accept-loss").touch()
    seen, delete = [], SegmentLog.delete

    def watched(log, locations, *, durable):
        seen.append(DiscardRecord([str(folder)]).count)
        return delete(log, locations, durable=durable)

    monkeypatch.setattr(SegmentLog, "delete", watched)
    with started(folder, 64) as tier:
        assert tier.discarded_ever == tier.discarded_blocks == seen[0] == 36
    with started(folder, 400) as tier:
        assert (tier.discarded_ever, tier.discarded_blocks) == (36, 0)


def test_discarded_cache_is_no_loss(folder):
    with started(folder, 128) as tier:
        assert (count(tier, CACHE), tier.discarded_ever) == (28, 0)


def test_a_loss_that_cannot_be_recorded_stops_the_start_and_costs_nothing(folder, monkeypatch):
    def refuse(*_, **__):
        raise OSError(errno.ENOSPC, "full")

    (folder / "accept-loss").touch()
    monkeypatch.setattr(mirrored_file, "write_durably", refuse)
    with pytest.raises(StorageError, match="former capacity"):
        started(folder, 64)
    with started(folder, 400) as tier:
        assert count(tier, range(200)) == 200


def test_a_damaged_record_counts_as_one_more_loss(tmp_path):
    DiscardRecord([str(tmp_path)]).add(3)
    (tmp_path / "discarded-blocks.json").write_text("")
    first, second = (DiscardRecord([str(tmp_path)]).count for _ in range(2))
    assert first == second not in (0, 3)


@pytest.mark.slow
@pytest.mark.parametrize(("blocks", "kept"), [(64, (0, 44, 20)), (128, (28, 80, 20))])
def test_worth_goes_before_shares(folder, blocks, kept):
    (folder / "accept-loss").touch()
    with started(folder, blocks, new_policy=halves, tenants=TenantIds(int, int)) as tier:
        assert tuple(count(tier, each) for each in (CACHE, PERSISTENT, HELD)) == kept
