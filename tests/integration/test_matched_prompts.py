"""A MATCH uses its prefix in every tier, because an engine reads nothing that its GPU has."""

import pytest

import host_driver
from tests.support.agent_process import AgentProcess
from tests.support.driver_calls import chain, payload

BLOCK_BYTES = 16 << 10
BLOCKS = payload(16, BLOCK_BYTES)
MEMORY = ("--link=pcie", f"--capacity={64 * BLOCK_BYTES}", f"--block-bytes={BLOCK_BYTES}")
FILES = "--nvme=FOLDER --nvme-capacity=16MiB --nvme-segment=1MiB --set=nvme.prefetch=none"


@pytest.mark.parametrize(
    ("options", "prompts_before"),
    [
        ("", 0),
        pytest.param("--set=tenants.default={'share':0.5}", 0, marks=pytest.mark.slow),
        pytest.param("--hbm=512KiB --set=hbm.prefetch=none", 2, marks=pytest.mark.slow),
        pytest.param(FILES, 8, marks=pytest.mark.slow),
    ],
)
def test_a_prompt_that_is_only_matched_outlasts_newer_idle_ones(tmp_path, options, prompts_before):
    """The first prompts push it to the lowest tier."""
    options = options.replace("FOLDER", str(tmp_path)).split()
    with AgentProcess(*MEMORY, *options) as agent, host_driver.connect_sync(agent.control) as dpu:
        active, *idle = (chain(dpu, len(BLOCKS), number) for number in range(200))
        dpu.store(active, BLOCKS)
        for turn, keys in enumerate(idle):
            assert dpu.store(keys, BLOCKS).ok.all()
            assert turn < prompts_before or dpu.match(active) == len(active)
        assert not dpu.exist(idle[20]).any()


@pytest.mark.slow
def test_a_match_and_its_retrieve_are_one_use():
    with (
        AgentProcess(*MEMORY, "--policy=lfu") as agent,
        host_driver.connect_sync(agent.control) as dpu,
    ):
        *read_twice, asked_once, new = (chain(dpu, len(BLOCKS), number) for number in range(5))
        for keys in read_twice:
            dpu.store(keys, BLOCKS)
            dpu.retrieve(keys, BLOCKS.copy())
            dpu.retrieve(keys, BLOCKS.copy())
        dpu.store(asked_once, BLOCKS)
        dpu.retrieve(asked_once[: dpu.match(asked_once)], BLOCKS.copy())
        dpu.store(new, BLOCKS)
        assert not dpu.exist(asked_once).any()
        assert all(dpu.exist(keys).all() for keys in read_twice)
