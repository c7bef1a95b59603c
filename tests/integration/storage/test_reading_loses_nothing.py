"""Real agents with little memory: reading drops no block, and misses none that exists."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig, SyncDpu
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import (
    BLOCK_BYTES,
    cluster_of,
    host_of,
    keys_of,
    retrieved,
    shared,
    store,
)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

SLOTS = 16
MEMORY = f"--capacity={SLOTS * BLOCK_BYTES}", f"--block-bytes={BLOCK_BYTES}"
HBM = f"--set=hbm.capacity_bytes={SLOTS // 2 * BLOCK_BYTES}"


def files(folder: Path) -> tuple[str, ...]:
    folder.mkdir(exist_ok=True)
    return f"--nvme={folder}", "--nvme-capacity=128MiB", "--nvme-segment=4MiB"


def connected(agent: AgentProcess) -> SyncDpu:
    return host_driver.connect_sync(agent.control, config=DriverConfig(staging_bytes=8 << 20))


@pytest.mark.parametrize("above", [(), (HBM,)], ids=["two tiers", "three tiers"])
def test_hosts_that_each_move_more_than_the_memory_lose_nothing(
    tmp_path: Path, above: tuple[str, ...]
) -> None:
    def work(number: int) -> None:
        with connected(agent) as dpu:
            for turn in range(3):
                store(dpu, keys_of(10 * number + turn, 3 * SLOTS))
                for earlier in range(turn + 1):
                    assert all(retrieved(dpu, keys_of(10 * number + earlier, 3 * SLOTS)))

    with AgentProcess(*MEMORY, *files(tmp_path), *above) as agent, ThreadPoolExecutor(4) as threads:
        list(threads.map(work, range(4)))
        with connected(agent) as dpu:
            counters = dpu.stats().device_counters
    assert {name: n for name, n in counters.items() if n and name.endswith("dropped")} == {}


def test_an_idle_agent_writes_its_blocks_down_but_not_those_under_a_quota(tmp_path: Path) -> None:
    options = *MEMORY, *files(tmp_path), "--set=tenants.limited={stored_bytes: 1MiB}"
    keys, limited = keys_of(1, SLOTS // 2), host_driver.Namespace(name="limited")
    with AgentProcess(*options) as agent, connected(agent) as dpu:
        with host_driver.connect_sync(agent.control, namespace=limited) as other:
            store(other, keys_of(2, 2))
        store(dpu, keys)
        wait_until(lambda: dpu.stats().device_counters["nvme_blocks"] >= len(keys))
        assert [each.stored_bytes for each in dpu.stats().tenants] == [2 * BLOCK_BYTES]
        agent.process.kill()
        agent.process.wait()
    with AgentProcess(*options) as agent, connected(agent) as dpu:
        assert all(retrieved(dpu, keys))


@pytest.mark.parametrize("has_files", [False, True], ids=["memory", "files"])
def test_a_retrieve_from_another_member_may_exceed_both_memories(
    tmp_path: Path, has_files: bool
) -> None:
    keys, absent = keys_of(1, 5 * SLOTS), keys_of(2, SLOTS)
    with cluster_of(0, shared(call_timeout_ms=20_000)) as cluster:
        reading = (*MEMORY, *(files(tmp_path / "reader") if has_files else ()))
        holder, reader = cluster.add_together([[*MEMORY, *files(tmp_path / "holder")], [*reading]])
        cluster.settle()
        with host_of(holder) as writing, host_of(reader) as dpu:
            store(writing, keys)
            wait_until(lambda: dpu.exist(keys).all())
            found = retrieved(dpu, np.concatenate([keys[:50], absent, keys[50:]]))
    assert found == [True] * 50 + [False] * SLOTS + [True] * (len(keys) - 50)
