"""The same conversations against an agent and in virtual time: what is found, and where."""

from __future__ import annotations

import asyncio
import json
import random
from pathlib import Path

import pytest

from dpu_agent.tiers.movers.eviction import reserve_blocks
from host_driver import DriverConfig
from host_driver.control import ControlClient
from kvlane.trace import read_trace
from kvlane_tools.command_line.replay import ReplayJob
from kvlane_tools.planning.accesses import flatten
from kvlane_tools.planning.hierarchy import Outcome, VirtualTier, run_hierarchy
from kvlane_tools.replay.report import ReplayResult
from kvlane_tools.replay.runner import ReplayOptions
from kvlane_tools.replay.workload import Workload
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

BLOCK_BYTES = 32 << 10
MEMORY_BLOCKS = 256
KEPT_FREE = reserve_blocks(MEMORY_BLOCKS)
LONGEST_CHAIN = KEPT_FREE
"""The blocks of one request always fit the free slots."""
REQUESTS = 250


@pytest.fixture(scope="module")
def trace(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Many conversations, which ask in turns for a shared block, what they had and some more."""
    rng = random.Random(7)
    chains: list[list[int]] = [[0] for _ in range(70)]
    lines, named = [], 1
    for at in range(REQUESTS):
        chain = chains[int(len(chains) * rng.random() ** 2)]
        growth = min(rng.randint(1, 5), LONGEST_CHAIN - len(chain))
        chain += range(named, named + growth)
        named += growth
        figures = {"timestamp": 1000 * at, "input_length": 512 * len(chain), "output_length": 1}
        lines.append(json.dumps({**figures, "hash_ids": chain}))
    path = tmp_path_factory.mktemp("trace") / "trace.jsonl"
    path.write_text("\n".join(lines))
    return path


def replayed(trace: Path, folder: Path, nvme_bytes: int, policy: str) -> ReplayResult:
    """Against an agent that gets the time to free slots again after each request."""
    folder.mkdir()
    arguments = [f"--capacity={MEMORY_BLOCKS * BLOCK_BYTES}", f"--block-bytes={BLOCK_BYTES}"]
    arguments += [f"--nvme={folder}", f"--nvme-capacity={nvme_bytes}"]
    arguments += [f"--nvme-segment={nvme_bytes // 16}", f"--set=nvme.policy={policy}"]
    with AgentProcess(*arguments, "--set=nvme.prefetch=none") as agent:
        client = ControlClient(agent.control)

        def has_room() -> bool:
            return client.stats().store.blocks <= MEMORY_BLOCKS - KEPT_FREE

        options = ReplayOptions(BLOCK_BYTES, concurrency=1)
        job = ReplayJob(Workload(trace, None, 1), agent.control, options, DriverConfig())
        try:
            result = asyncio.run(job.run(lambda _done: wait_until(has_room)))
        finally:
            client.close()
    assert result.verification_errors == 0
    assert result.tier_counters["nvme_prefetched"] == 0
    return result


def simulated(trace: Path, memory: int, nvme: int, policy: str) -> Outcome:
    tiers = [VirtualTier("dram", memory, "lru", False), VirtualTier("nvme", nvme, policy, True)]
    return run_hierarchy(flatten(read_trace(trace)), tiers)


@pytest.mark.parametrize("policy", ["lru", "mq"])
def test_where_files_hold_all_the_same_blocks_are_found(
    trace: Path, tmp_path: Path, policy: str
) -> None:
    real = replayed(trace, tmp_path / "nvme", 64 << 20, policy)
    nvme_blocks = (64 << 20) // BLOCK_BYTES
    virtual = simulated(trace, MEMORY_BLOCKS, nvme_blocks, policy)
    assert real.tier_counters["nvme_dropped"] == virtual.total("dropped") == 0
    assert real.blocks_asked == virtual.total("asked")
    assert real.blocks_hit == virtual.prefix_hits == real.unbounded_hits > 0
    # An agent keeps slots free, and frees some more at a time; so it reads files more often, as
    # memory does that is smaller by them.
    smaller = simulated(trace, MEMORY_BLOCKS - 3 * KEPT_FREE, nvme_blocks, policy)
    promoted = real.tier_counters["nvme_promoted"]
    assert virtual.of_tier(1, "promoted") <= promoted <= smaller.of_tier(1, "promoted")


def test_where_files_are_short_hits_are_between_those_of_smaller_files_and_theirs(
    trace: Path, tmp_path: Path
) -> None:
    """Files keep room free, hold headers and what is dead, and lose blocks that come while they
    make room: they hold less than in virtual time, and how much less is a matter of time."""
    real = replayed(trace, tmp_path / "nvme", 10 << 20, "lru")
    nvme_blocks = (10 << 20) // BLOCK_BYTES
    most = simulated(trace, MEMORY_BLOCKS, nvme_blocks, "lru")
    least = simulated(trace, MEMORY_BLOCKS - 3 * KEPT_FREE, nvme_blocks // 4, "lru")
    assert most.total("dropped") > 0
    assert least.prefix_hits <= real.blocks_hit <= most.prefix_hits < real.unbounded_hits
