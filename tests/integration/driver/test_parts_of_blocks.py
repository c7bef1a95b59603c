"""Parts of blocks through driver, NIC and agent, wherever the blocks and the buffers lie."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from dpu_agent.tiers.movers.eviction import reserve_blocks
from host_driver import DriverConfig, KeyStatus, SyncDpu, connect_sync
from kvlane.errors import ConfigError
from tests.support.agent_process import AgentProcess
from tests.support.driver.driver_calls import chain, payload
from tests.support.waiting import wait_until

BLOCK_BYTES = 640 << 10
"""More than the agent posts at once."""
PARTS = ((0, 7), (BLOCK_BYTES - 300_000, 300_000), (4097, 550_001))


def assert_parts_come(dpu: SyncDpu, keys: list[bytes], blocks: np.ndarray, into: Any) -> None:
    for offset, length in PARTS:
        into[:] = 0
        result = dpu.retrieve(keys, into[:, :length], offset=offset)
        assert result.ok.all()
        assert result.lengths.tolist() == [length] * len(keys)
        assert np.array_equal(into[:, :length], blocks[:, offset : offset + length])
        assert not into[:, length:].any()


@pytest.mark.parametrize("link", ["udp", "pcie"])
@pytest.mark.parametrize("staging_bytes", [1 << 20, 64 << 20])
def test_parts_come_into_any_memory(link: str, staging_bytes: int) -> None:
    options = (f"--link={link}", "--capacity=16MiB", f"--block-bytes={BLOCK_BYTES}")
    config = DriverConfig(
        verify_checksums=True, device_options={"link": link}, staging_bytes=staging_bytes
    )
    with AgentProcess(*options) as agent, connect_sync(agent.control, config=config) as dpu:
        keys, blocks = chain(dpu, 5), payload(5, BLOCK_BYTES)
        assert dpu.store(keys, blocks).ok.all()
        assert_parts_come(dpu, keys, blocks, np.zeros_like(blocks))
        registered = dpu.alloc(blocks.nbytes).reshape(blocks.shape)
        assert_parts_come(dpu, keys, blocks, registered)
        too_far = dpu.retrieve(keys, np.zeros((5, 2), np.uint8), offset=BLOCK_BYTES - 1)
        assert too_far.statuses.tolist() == [KeyStatus.BAD_LENGTH] * 5
        assert too_far.lengths.tolist() == [BLOCK_BYTES] * 5
        for offset in (-1, 1 << 32):
            with pytest.raises(ConfigError, match=f"offset is {offset}"):
                dpu.retrieve(keys, registered, offset=offset)


@pytest.mark.slow
def test_parts_of_blocks_in_files_come(tmp_path: Path) -> None:
    slots = 32
    at_once = reserve_blocks(slots)
    options = (
        f"--capacity={slots * BLOCK_BYTES}",
        f"--block-bytes={BLOCK_BYTES}",
        f"--nvme={tmp_path}",
        "--nvme-capacity=128MiB",
        "--nvme-segment=4MiB",
    )
    with AgentProcess(*options) as agent, connect_sync(agent.control) as dpu:
        keys, blocks = chain(dpu, 2 * slots), payload(2 * slots, BLOCK_BYTES)
        for first in range(0, len(keys), at_once):
            part = slice(first, first + at_once)
            wait_until(lambda: dpu.stats().store.blocks <= slots - at_once)
            assert dpu.store(keys[part], blocks[part]).ok.all()
        for first in range(0, len(keys), at_once):
            part = slice(first, first + at_once)
            wait_until(lambda: dpu.stats().store.blocks <= slots - at_once)
            assert_parts_come(dpu, keys[part], blocks[part], np.zeros_like(blocks[part]))
