"""The nvme tier: recovery from its files, and its behaviour when they are full."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import numpy as np
import pytest

from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.store import BlockStore
from dpu_agent.config import NvmeConfig
from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.requests import ItemStatus, Record
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.tiers.ssd.nvme import NvmeTier, log_config_of
from kvlane.errors import ConfigError, StorageFormatError
from tests.support.storage.cold_payloads import BlockMemory, numbers
from tests.support.storage.segment_blocks import TIMEOUT_S, Memory, append, delete, key_of

BLOCK_BYTES = 64 << 10
SEGMENT_BYTES = 512 << 10
SEGMENTS = 8
BLOCKS = 6


@contextmanager
def opened(folder: Path, compression: str, mean_block_bytes: int = 0) -> Iterator[NvmeTier]:
    """A tier that moves nothing."""
    hot = BlockStore(
        capacity_blocks=1, block_bytes=BLOCK_BYTES, policy=make_policy("lru", 1), seed=1
    )
    config = NvmeConfig(
        directories=str(folder),
        capacity_bytes=SEGMENTS * SEGMENT_BYTES,
        segment_bytes=SEGMENT_BYTES,
        compression=compression,
        mean_block_bytes=mean_block_bytes,
    )
    tier = NvmeTier(config, hot, 0, seed=2, clock=time.monotonic_ns)
    try:
        yield tier
    finally:
        tier.close()


def keys() -> np.ndarray:
    return np.frombuffer(b"".join(map(key_of, range(BLOCKS))), np.uint8).reshape(BLOCKS, -1)


def write(folder: Path, compression: str) -> list[int]:
    """Have some blocks appended; their checksums."""
    memory = BlockMemory(BLOCKS, BLOCK_BYTES)
    records = [memory.record(n, n, numbers(n, BLOCK_BYTES)) for n in range(BLOCKS)]
    with opened(folder, compression) as tier:
        medium = tier._medium
        ticket = medium.append(records, durable=True)
        deadline = time.monotonic() + TIMEOUT_S
        while ticket not in [done.ticket for done in medium.poll()]:
            assert time.monotonic() < deadline
    return [record.checksum for record in records]


@pytest.mark.parametrize("before", ["none", "zstd"])
@pytest.mark.parametrize("after", ["none", "zstd"])
def test_blocks_are_known_after_a_restart_as_they_were_stored(
    tmp_path: Path, before: str, after: str
) -> None:
    checksums = write(tmp_path, before)
    with opened(tmp_path, after) as tier:
        slots = tier.store.pin(keys(), 0)
        assert (slots >= 0).all()
        assert tier.store.lengths(slots).tolist() == [BLOCK_BYTES] * BLOCKS
        assert tier.store.checksums(slots).tolist() == checksums


def test_there_are_more_rows_where_blocks_are_or_were_compressed(tmp_path: Path) -> None:
    def rows(compression: str) -> int:
        with opened(tmp_path, compression) as tier:
            return tier.store.capacity_blocks

    plain = rows("none")
    assert plain == SEGMENTS * SEGMENT_BYTES // 4096
    assert rows("zstd") == 2 * plain
    assert rows("none") == plain
    write(tmp_path, "zstd")
    assert rows("none") == 2 * plain


@pytest.mark.parametrize("mean_block_bytes", [0, 4096])
def test_files_hold_short_blocks(tmp_path: Path, mean_block_bytes: int) -> None:
    count = 3 * SEGMENTS * SEGMENT_BYTES // BLOCK_BYTES
    log = SegmentLog.open(log_config(tmp_path))
    memory = Memory(4096)
    done = append(log, [memory.record(number, 1, 4096) for number in range(count)])
    assert set(done.statuses) == {ItemStatus.OK}
    log.close()
    with opened(tmp_path, "none", mean_block_bytes) as tier:
        assert tier.store.stats().blocks == count
        assert tier.store.capacity_blocks == SEGMENTS * SEGMENT_BYTES // 4096


def test_a_block_is_never_longer_than_a_slot_on_average(tmp_path: Path) -> None:
    with opened(tmp_path, "none", mean_block_bytes=2 * BLOCK_BYTES) as tier:
        assert tier.store.capacity_blocks == SEGMENTS * SEGMENT_BYTES // BLOCK_BYTES


def test_a_tier_that_cannot_read_its_blocks_gives_the_directory_back(tmp_path: Path) -> None:
    log = SegmentLog.open(log_config(tmp_path))
    memory = Memory(4096)
    done = append(log, [Record(key_of(1), memory.address, 10, 0, encoding=77)])
    log.close()
    with pytest.raises(StorageFormatError, match="encoding 77"), opened(tmp_path, "none"):
        pass
    log = SegmentLog.open(log_config(tmp_path))
    delete(log, list(done.locations))
    log.close()
    with opened(tmp_path, "none") as tier:
        assert tier.store.stats().blocks == 0


def log_config(folder: Path) -> SegmentLogConfig:
    return SegmentLogConfig(
        (folder,), SEGMENTS * SEGMENT_BYTES, SEGMENT_BYTES, max_block_bytes=BLOCK_BYTES
    )


@pytest.mark.parametrize(
    ("capacity_mib", "block_kib", "segment_mib"),
    [
        (256, 64, 2),
        (256, 1024, 16),
        (64, 1024, 8),
        (16 << 10, 1024, 128),
        (1 << 18, 32 << 10, 512 + 60 / 1024),
        (2_000_000, 1024, 1000),
        (32_000_000, 1024, 8192),
        (160_000_000, 1024, 10_000),
    ],
)
def test_the_segment_size_follows_capacity_and_blocks(
    tmp_path, capacity_mib, block_kib, segment_mib
):
    config = NvmeConfig(directories=str(tmp_path), capacity_bytes=capacity_mib << 20)
    assert log_config_of(config, block_kib << 10).segment_bytes == segment_mib * (1 << 20)


@pytest.mark.parametrize("blocks", [0, BLOCKS])
def test_existing_files_keep_their_size_when_the_capacity_grows(tmp_path, blocks):
    if blocks:
        write(tmp_path, "none")
    else:
        with opened(tmp_path, "none"):
            pass
    config = log_config_of(
        NvmeConfig(directories=str(tmp_path), capacity_bytes=1 << 30), BLOCK_BYTES
    )
    assert config.segment_bytes == SEGMENT_BYTES
    with closing(SegmentLog.open(config)) as log:
        assert len(list(log.records())) == blocks


def test_a_capacity_below_four_existing_files_is_refused_with_the_least_one(tmp_path):
    write(tmp_path, "none")
    with pytest.raises(ConfigError, match=f"raise it to {4 * SEGMENT_BYTES} or its former"):
        log_config_of(NvmeConfig(directories=str(tmp_path), capacity_bytes=1 << 20), BLOCK_BYTES)
