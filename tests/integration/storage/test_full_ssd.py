"""A real agent whose SSD tier has turned over."""

import os

import numpy as np
import pytest

import host_driver
from tests.support.agent_process import AgentProcess
from tests.support.storage.full_tier import keys_of
from tests.support.waiting import wait_until

BLOCK_BYTES = 16 << 10
BLOCKS = np.ones((16, BLOCK_BYTES), np.uint8)
PROMPTS = [keys_of(range(first, first + len(BLOCKS))) for first in range(0, 1600, len(BLOCKS))]


def new_agent(folder):
    sizes = "--capacity=2MiB", f"--block-bytes={BLOCK_BYTES}", "--set=nvme.capacity_bytes=8MiB"
    return AgentProcess(*sizes, f"--nvme={folder}")


@pytest.mark.slow
@pytest.mark.hard
def test_a_kill_of_a_full_idle_agent_keeps_its_hot_blocks(tmp_path):
    with new_agent(tmp_path) as agent, host_driver.connect_sync(agent.control) as dpu:
        for keys in PROMPTS:
            assert dpu.store(keys, BLOCKS).ok.all()
            assert dpu.match(PROMPTS[0]) == len(BLOCKS)
        stored = len(PROMPTS) * len(BLOCKS)
        wait_until(lambda: dpu.stats().device_counters["nvme_demoted"] >= stored)
        assert dpu.stats().device_counters["nvme_evicted"] > stored // 2
        agent.process.kill()
    with new_agent(tmp_path) as agent, host_driver.connect_sync(agent.control) as dpu:
        for keys in (PROMPTS[0], *PROMPTS[-6:]):
            assert dpu.retrieve(keys, found := np.zeros_like(BLOCKS)).ok.all()
            assert found.all()


@pytest.mark.slow
def test_a_failed_read_raises_a_condition_that_names_the_directory(tmp_path):
    with new_agent(tmp_path) as agent, host_driver.connect_sync(agent.control) as dpu:
        for keys in PROMPTS[:16]:
            assert dpu.store(keys, BLOCKS, persistent=True).ok.all()
        assert "reads_failed" not in dpu.stats().conditions
        for path in tmp_path.glob("segment-*"):
            os.truncate(path, BLOCK_BYTES)
        assert not dpu.retrieve(PROMPTS[0], BLOCKS.copy()).ok.any()
        wait_until(lambda: str(tmp_path) in dpu.stats().conditions.get("reads_failed", ""))
