"""A MATCH uses its prefix in every tier, because an engine reads nothing that its GPU has."""

from itertools import islice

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
        dpu.store(new[:1], BLOCKS[:1])
        assert dpu.exist(asked_once).tolist() == [True] * 15 + [False]
        assert all(dpu.exist(keys).all() for keys in read_twice)


@pytest.mark.slow
@pytest.mark.parametrize("options", ["", FILES])
def test_a_prompt_of_several_turns_and_commands_leaves_from_its_end(tmp_path, options):
    """Memory exceeds the 64 victims among which a promotion prefers those with a copy."""
    options = options.replace("FOLDER", str(tmp_path)).split()
    memory = (*MEMORY, f"--capacity={256 * BLOCK_BYTES}")
    with AgentProcess(*memory, *options) as agent, host_driver.connect_sync(agent.control) as dpu:
        prompt = chain(dpu, 48, 0)
        idle = (chain(dpu, 4, number) for number in range(1, 1000))
        dpu.store(prompt[:16], BLOCKS)
        for keys in islice(idle, 100 if options else 3):
            dpu.store(keys, BLOCKS[:4])
        assert dpu.match(prompt) == 16
        for first in (0, 8):
            assert dpu.retrieve(prompt[first : first + 8], BLOCKS[:8].copy()).ok.all()
        for first in (16, 32):
            assert dpu.store(prompt[first : first + 16], BLOCKS).ok.all()
        while any(stored := dpu.exist(prompt).tolist()):
            assert stored == sorted(stored, reverse=True)
            dpu.store(next(idle), BLOCKS[:4])


@pytest.mark.slow
def test_memory_hits_without_a_match_keep_the_copy_on_ssd(tmp_path):
    options = [*MEMORY, *FILES.replace("FOLDER", str(tmp_path)).split()]
    with AgentProcess(*options) as agent, host_driver.connect_sync(agent.control) as dpu:
        active, *idle = (chain(dpu, len(BLOCKS), number) for number in range(200))
        dpu.store(active, BLOCKS)
        for turn, keys in enumerate(idle):
            assert dpu.store(keys, BLOCKS).ok.all()
            assert turn < 8 or dpu.retrieve(active, BLOCKS.copy()).ok.all()
        agent.process.kill()
    with AgentProcess(*options) as agent, host_driver.connect_sync(agent.control) as dpu:
        assert dpu.exist(active).all()
