"""The same conversations against an agent and in virtual time: what is found, and where."""

from __future__ import annotations

import asyncio
import json
import random
from itertools import count
from pathlib import Path
from statistics import median

import pytest

from dpu_agent.tiers.movers.eviction import reserve_blocks
from host_driver import DriverConfig
from host_driver.control import ControlClient
from kvlane.trace import Request, read_trace
from kvlane_tools.command_line.replay import ReplayJob
from kvlane_tools.command_line.virtual_run import virtual_tiers
from kvlane_tools.planning.accesses import flatten
from kvlane_tools.planning.hierarchy import Outcome, VirtualTier, run_hierarchy, usable_blocks
from kvlane_tools.replay.report import ReplayResult
from kvlane_tools.replay.runner import ReplayOptions
from kvlane_tools.replay.workload import Workload
from tests.studies.full_tier import hits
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


def endless_chats(requests: int) -> list[list[int]]:
    """Conversations of unequal activity, each replaced by a new one when it is long."""
    rng = random.Random(7)
    names = count(1)
    chains = [[0] for _ in range(90)]
    prompts = []
    for _ in range(requests):
        chain = chains[int(len(chains) * rng.random() ** 2)]
        if len(chain) > 24:
            del chain[1:]
        chain += [next(names) for _ in range(rng.randint(2, 8))]
        prompts.append(list(chain))
    return prompts


def test_a_full_agent_has_the_simulated_hits_writes_and_capacity() -> None:
    size = hits.HitsSize(BLOCK_BYTES, MEMORY_BLOCKS, ssd_blocks=768, engine_blocks=0)
    prompts = endless_chats(960)
    # The race between writes and reclaiming moves each figure of a single run by about a point.
    runs = [hits.run(prompts, ["lru"], size, lambda _text: None).rows[0] for _ in range(5)]
    assert min(run.turnovers for run in runs) >= 3
    hit_rate = median(run.hit_rate for run in runs)
    written_over_stored = median(run.written_over_stored for run in runs)
    readable_over_capacity = median(run.readable_over_capacity for run in runs)

    sizes = [f"dram={MEMORY_BLOCKS * BLOCK_BYTES}", f"nvme={size.ssd_blocks * BLOCK_BYTES}"]
    tiers = virtual_tiers(sizes, ["lru"], BLOCK_BYTES)
    requests = [Request(at, 512 * len(each), 1, tuple(each)) for at, each in enumerate(prompts)]
    whole = run_hierarchy(flatten(requests), tiers)
    first_half = run_hierarchy(flatten(requests[: len(requests) // 2]), tiers)
    asked = whole.total("asked") - first_half.total("asked")
    found = whole.prefix_hits - first_half.prefix_hits
    written = whole.written_blocks(1) - first_half.written_blocks(1)
    assert found / asked == pytest.approx(hit_rate, abs=0.02)
    assert written / (asked - found) == pytest.approx(written_over_stored, rel=0.15)
    usable_share = usable_blocks(tiers, 1) / size.ssd_blocks
    assert usable_share == pytest.approx(readable_over_capacity, abs=0.03)
