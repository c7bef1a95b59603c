"""An agent with faster memory above its own, and files below: blocks are demoted and promoted."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

import host_driver
from dpu_agent.tiers.movers.eviction import reserve_blocks
from host_driver import Dpu, DriverConfig, KeyStatus, Namespace
from tests.support.agent_process import AgentProcess
from tests.support.driver.driver_calls import chain, payload
from tests.support.waiting import until

BLOCK_BYTES = 32 << 10
HBM_BLOCKS = 32
MEMORY_BLOCKS = 64
BLOCKS = 4 * MEMORY_BLOCKS
BATCH = reserve_blocks(HBM_BLOCKS)
"""As many as find free slots when nothing is on its way."""


def agent_over(folder: Path | None, link: str = "udp", *options: str) -> AgentProcess:
    files: Sequence[str] = ()
    if folder is not None:
        folder.mkdir(exist_ok=True)
        files = (f"--nvme={folder}", "--nvme-capacity=32MiB", "--nvme-segment=2MiB")
    return AgentProcess(
        f"--link={link}",
        f"--set=hbm.capacity_bytes={HBM_BLOCKS * BLOCK_BYTES}",
        f"--capacity={MEMORY_BLOCKS * BLOCK_BYTES}",
        f"--block-bytes={BLOCK_BYTES}",
        *files,
        *options,
    )


async def connected(agent: AgentProcess, link: str = "udp") -> Dpu:
    config = DriverConfig(verify_checksums=True, device_options={"link": link})
    return await host_driver.connect(
        agent.control, namespace=Namespace(name="tiers"), config=config
    )


async def until_there_is_room(dpu: Dpu) -> None:
    """For a few blocks more, in every memory."""

    async def has_room() -> bool:
        stats = await dpu.stats()
        below = stats.device_counters["memory_blocks"]
        return stats.store.blocks <= HBM_BLOCKS - BATCH and below <= MEMORY_BLOCKS - BATCH

    await until(has_room, pause_s=0.001)


async def store_slowly(dpu: Dpu, keys: list[bytes], blocks: np.ndarray) -> None:
    for first in range(0, len(keys), BATCH):
        part = slice(first, first + BATCH)
        await until_there_is_room(dpu)
        assert (await dpu.store(keys[part], blocks[part])).ok.all()


async def count_right(dpu: Dpu, keys: list[bytes], blocks: np.ndarray) -> int:
    """Retrieve all, a few at a time; how many came, every one of which is right."""
    came = 0
    for first in range(0, len(keys), BATCH):
        part = slice(first, first + BATCH)
        await until_there_is_room(dpu)
        into = np.zeros_like(blocks[part])
        ok = (await dpu.retrieve(keys[part], into)).ok
        assert np.array_equal(into[ok], blocks[part][ok])
        came += int(ok.sum())
    return came


@pytest.mark.slow
@pytest.mark.parametrize("link", ["udp", "pcie"])
async def test_more_blocks_than_both_memories_hold_come_back(tmp_path: Path, link: str) -> None:
    with agent_over(tmp_path / "nvme", link) as agent:
        async with await connected(agent, link) as dpu:
            keys, blocks = chain(dpu, BLOCKS), payload(BLOCKS, BLOCK_BYTES)
            await store_slowly(dpu, keys, blocks)
            assert await dpu.match(keys) == BLOCKS
            assert (await dpu.exist(keys)).sum() == BLOCKS
            assert await count_right(dpu, keys, blocks) == BLOCKS
            assert await count_right(dpu, keys, blocks) == BLOCKS
            counters = (await dpu.stats()).device_counters
            assert counters["memory_promoted"] >= counters["nvme_promoted"] > MEMORY_BLOCKS
            assert counters["memory_dropped"] == counters["nvme_dropped"] == 0


@pytest.mark.slow
async def test_one_retrieve_spans_three_tiers(tmp_path: Path) -> None:
    with agent_over(tmp_path / "nvme") as agent:
        async with await connected(agent) as dpu:
            keys, blocks = chain(dpu, BLOCKS), payload(BLOCKS, BLOCK_BYTES)
            await store_slowly(dpu, keys, blocks)
            middle = BLOCKS - HBM_BLOCKS - 8
            rows = [0, BLOCKS - 1, middle, 1]
            into = np.zeros_like(blocks[rows])
            assert (await dpu.retrieve([keys[row] for row in rows], into)).ok.all()
            assert np.array_equal(into, blocks[rows])


async def test_without_files_two_memories_hold_what_fits(tmp_path: Path) -> None:
    count = MEMORY_BLOCKS // 2 + HBM_BLOCKS // 2
    with agent_over(None) as agent:
        async with await connected(agent) as dpu:
            keys, blocks = chain(dpu, count), payload(count, BLOCK_BYTES)
            await store_slowly(dpu, keys, blocks)
            assert await count_right(dpu, keys, blocks) == count
            kept = await dpu.store(keys[:2], blocks[:2], persistent=True)
            assert kept.statuses.tolist() == [KeyStatus.NOT_PERSISTENT] * 2
            assert not (await dpu.delete(keys)).any()
            assert (await dpu.exist(keys)).sum() == 0


@pytest.mark.slow
async def test_what_is_deleted_is_gone_from_every_tier(tmp_path: Path) -> None:
    folder = tmp_path / "nvme"
    with agent_over(folder) as agent:
        async with await connected(agent) as dpu:
            keys, blocks = chain(dpu, BLOCKS), payload(BLOCKS, BLOCK_BYTES)
            await store_slowly(dpu, keys, blocks)
            gone = slice(0, BLOCKS, 3)
            assert not (await dpu.delete(keys[gone])).any()
            assert (await dpu.exist(keys[gone])).sum() == 0
            assert await count_right(dpu, keys, blocks) == BLOCKS - len(keys[gone])
        agent.process.kill()
    with agent_over(folder) as agent:
        async with await connected(agent) as dpu:
            assert await count_right(dpu, keys[gone], blocks[gone]) == 0


@pytest.mark.hard
@pytest.mark.slow
async def test_what_was_acknowledged_as_persistent_survives_a_kill(tmp_path: Path) -> None:
    folder = tmp_path / "nvme"
    count = HBM_BLOCKS // 2
    with agent_over(folder) as agent:
        async with await connected(agent) as dpu:
            keys, blocks = chain(dpu, count), payload(count, BLOCK_BYTES)
            assert (await dpu.store(keys, blocks, persistent=True)).ok.all()
            agent.process.kill()
    with agent_over(folder) as agent:
        async with await connected(agent) as dpu:
            assert await dpu.match(keys) == count
            assert await count_right(dpu, keys, blocks) == count


@pytest.mark.slow
@pytest.mark.parametrize("write_out_ms", [0, 20_000])
async def test_an_agent_that_stops_writes_both_memories_out(
    tmp_path: Path, write_out_ms: int
) -> None:
    folder = tmp_path / "nvme"
    count = HBM_BLOCKS // 2 + MEMORY_BLOCKS // 2
    with agent_over(folder, "udp", f"--set=nvme.write_out_ms={write_out_ms}") as agent:
        async with await connected(agent) as dpu:
            keys, blocks = chain(dpu, count), payload(count, BLOCK_BYTES)
            await store_slowly(dpu, keys, blocks)
        assert agent.end()[0] == 0
    with agent_over(folder) as agent:
        async with await connected(agent) as dpu:
            came = await count_right(dpu, keys, blocks)
    assert (came == count) == (write_out_ms > 0)


@pytest.mark.slow
def test_a_gpu_is_out_of_reach_of_the_emulated_nic() -> None:
    with pytest.raises(AssertionError, match="the emulated NIC cannot access GPU memory"):
        agent_over(None, "udp", "--set=hbm.memory=cuda").__enter__()


def test_hbm_holds_a_block_at_least() -> None:
    with pytest.raises(AssertionError, match="must hold at least one block"):
        agent_over(None, "udp", "--set=hbm.capacity_bytes=100").__enter__()
