"""A real agent with shares: a tenant keeps its blocks whatever another one stores."""

from __future__ import annotations

import asyncio
from pathlib import Path

import numpy as np
import pytest

import host_driver
from host_driver import Dpu, DriverConfig, Namespace
from tests.support.agent.metrics_page import MetricsPage, scrape
from tests.support.agent_process import LIMIT_S, AgentProcess, spawn
from tests.support.driver.driver_calls import chain, payload
from tests.support.waiting import wait_until

BLOCK_BYTES = 32 << 10
HOT_BLOCKS = 64
SHARE_BLOCKS = HOT_BLOCKS // 2
SIZES = (
    f"--capacity={HOT_BLOCKS * BLOCK_BYTES}",
    f"--block-bytes={BLOCK_BYTES}",
    "--metrics=127.0.0.1:0",
)
BATCH = 16
MEMORY = {"tier": "memory"}


async def connected(agent: AgentProcess, name: str, link: str = "udp") -> Dpu:
    config = DriverConfig(verify_checksums=True, device_options={"link": link})
    return await host_driver.connect(agent.control, namespace=Namespace(name=name), config=config)


async def store_all(dpu: Dpu, count: int) -> tuple[list[bytes], np.ndarray]:
    keys, blocks = chain(dpu, count), payload(count, BLOCK_BYTES)
    for first in range(0, count, BATCH):
        await dpu.store(keys[first : first + BATCH], blocks[first : first + BATCH])
    return keys, blocks


async def page_of(agent: AgentProcess) -> MetricsPage:
    return await asyncio.to_thread(scrape, agent.metrics)


@pytest.mark.parametrize("link", ["udp", "pcie"])
@pytest.mark.parametrize("policy", ["", "s3_fifo"])
async def test_a_tenant_keeps_its_share_of_memory(link: str, policy: str) -> None:
    tenant = f"--set=tenants.calm={{share: 0.5, policy: '{policy}'}}"
    with AgentProcess(f"--link={link}", tenant, *SIZES) as agent:
        calm, noisy = await connected(agent, "calm", link), await connected(agent, "noisy", link)
        keys, blocks = await store_all(calm, SHARE_BLOCKS)
        await store_all(noisy, 8 * HOT_BLOCKS)
        assert (await calm.exist(keys)).all()
        into = np.zeros_like(blocks)
        assert (await calm.retrieve(keys, into)).ok.all()
        assert np.array_equal(into, blocks)
        page = await page_of(agent)
        await calm.close()
        await noisy.close()
    for name, has, lost in (("calm", 32, 0), ("other", 32, 8 * HOT_BLOCKS - 32)):
        assert page.value("kvlane_tenant_blocks", namespace=name, **MEMORY) == has
        assert page.value("kvlane_tenant_share_blocks", namespace=name, **MEMORY) == SHARE_BLOCKS
        assert page.value("kvlane_tenant_evicted_blocks_total", namespace=name, **MEMORY) == lost


@pytest.mark.slow
async def test_without_a_share_the_same_blocks_are_gone() -> None:
    """So the test above can fail."""
    with AgentProcess(*SIZES) as agent:
        calm, noisy = await connected(agent, "calm"), await connected(agent, "noisy")
        keys, _ = await store_all(calm, SHARE_BLOCKS)
        await store_all(noisy, 8 * HOT_BLOCKS)
        assert not (await calm.exist(keys)).any()
        page = await page_of(agent)
        await calm.close()
        await noisy.close()
    assert page.label_values("kvlane_tenant_blocks", "namespace") == set()


@pytest.mark.slow
@pytest.mark.parametrize("is_written_down", [False, True])
async def test_shares_hold_in_memory_and_in_files(tmp_path: Path, is_written_down: bool) -> None:
    """Files have room for about 240 blocks. The calm tenant keeps its part of what is not
    kept free: three quarters are left of its half."""
    tier = (f"--nvme={tmp_path}", "--nvme-capacity=8MiB", "--nvme-segment=1MiB")
    tenants = ("--set=tenants.calm={share: 0.5, nvme_policy: mq}", "--set=nvme.prefetch=none")
    kept = SHARE_BLOCKS * 3 // 4
    with AgentProcess(*SIZES, *tier, *tenants) as agent:
        calm, noisy = await connected(agent, "calm"), await connected(agent, "noisy")
        keys, blocks = await store_all(calm, kept)
        if is_written_down:  # promotions prefer victims that have a copy
            with host_driver.connect_sync(agent.control) as dpu:
                wait_until(lambda: dpu.stats().device_counters["nvme_blocks"] == kept)
        noise, _ = await store_all(noisy, 16 * HOT_BLOCKS)
        for first in range(0, len(noise), BATCH):
            into = payload(BATCH, BLOCK_BYTES)
            await noisy.retrieve(noise[first : first + BATCH], into)
        into = np.zeros_like(blocks)
        page = await page_of(agent)
        assert page.value("kvlane_tenant_blocks", namespace="calm", **MEMORY) == kept
        assert (await calm.retrieve(keys, into)).ok.all()
        assert np.array_equal(into, blocks)
        await calm.close()
        await noisy.close()
    hits = {"namespace": "calm", "operation": "retrieve"}
    assert page.value("kvlane_tenant_blocks", namespace="other", tier="nvme") > 0
    assert page.value("kvlane_lookup_misses_total", tier="memory", **hits) == 0


@pytest.mark.slow
def test_a_setting_that_is_wrong_is_one_line_and_exit_code_2() -> None:
    process = spawn("--listen=127.0.0.1:0", "--set=tenants.calm.share=0.5")
    out, errors = process.communicate(timeout=LIMIT_S)
    assert (process.returncode, out) == (2, "")
    (line,) = errors.splitlines()
    assert "tenants.calm.share: 0.5 is not a mapping of settings" in line
