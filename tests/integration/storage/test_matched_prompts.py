"""A MATCH uses its prefix in every tier, because an engine reads nothing that its GPU has."""

import numpy as np
import pytest

import host_driver
from host_driver.operations.buffers import key_array
from kvlane.capsule import MAX_HINTED_KEYS
from tests.support.agent_process import AgentProcess
from tests.support.driver.driver_calls import chain, payload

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
        # Staged blocks go in two commands, and lfu would evict the first for the second.
        dpu.register(BLOCKS)
        dpu.store(new, BLOCKS)
        assert not dpu.exist(asked_once).any()
        assert all(dpu.exist(keys).all() for keys in read_twice)


def store_all(dpu, keys):
    for first in range(0, len(keys), len(BLOCKS)):
        some = keys[first : first + len(BLOCKS)]
        assert dpu.store(some, BLOCKS[: len(some)]).ok.all()


@pytest.mark.slow
def test_a_prompt_of_several_turns_and_commands_leaves_memory_from_its_end():
    slots = MAX_HINTED_KEYS
    blocks = payload(slots, 4096)
    memory = ("--link=pcie", f"--capacity={blocks.nbytes}", "--block-bytes=4096")
    cases = [(48, 16), (1025, 1025), (2046, 1024), (6000, 0), (6000, 6000), (slots, 2500)]
    with AgentProcess(*memory) as agent, host_driver.connect_sync(agent.control) as dpu:
        for number, (length, stored) in enumerate(cases):
            prompt = chain(dpu, length, 2 * number)
            idle = chain(dpu, slots, 2 * number + 1)
            dpu.store(prompt[:stored], blocks[:stored])
            assert dpu.match(prompt) == stored
            middle = (stored + length) // 2
            for keys in (prompt[middle:], prompt[stored:middle], idle[length:]):
                assert dpu.store(keys, blocks[: len(keys)]).ok.all()
            left = length
            for keys in np.array_split(key_array(idle[:length]), 24):
                dpu.store(keys, blocks[: len(keys)])
                left -= len(keys)
                assert np.array_equal(np.flatnonzero(dpu.exist(prompt)), np.arange(left))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("length", "stored", "promoted", "slots"),
    [(1024, 512, 512, 1280), (4096, 4096, 0, 64), (4096, 2048, 2048, 5120)],
)
def test_the_ssd_protects_the_head_of_a_prompt_longest(tmp_path, length, stored, promoted, slots):
    """Unprotected blocks vanish in any order, so only the newest ones are certain to be there."""
    ssd_blocks = length * 3 // 2
    certain_blocks = int(0.8 * slots + 0.65 * ssd_blocks)
    options = [*MEMORY, *FILES.replace("FOLDER", str(tmp_path)).split()]
    options += [f"--capacity={slots * BLOCK_BYTES}", f"--nvme-capacity={ssd_blocks * BLOCK_BYTES}"]
    with AgentProcess(*options) as agent, host_driver.connect_sync(agent.control) as dpu:
        prompt = chain(dpu, length, 0)
        store_all(dpu, prompt[:stored])
        store_all(dpu, chain(dpu, slots, 1))
        assert dpu.match(prompt) == stored
        for first in range(0, promoted, len(BLOCKS)):
            assert dpu.retrieve(prompt[first : first + len(BLOCKS)], BLOCKS.copy()).ok.all()
        store_all(dpu, prompt[stored:])
        for keys in np.array_split(key_array(chain(dpu, certain_blocks - 16, 2)), 32):
            store_all(dpu, keys)
            certain_blocks -= len(keys)
            assert dpu.exist(prompt[:certain_blocks]).all()
        assert not dpu.exist(prompt).all()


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
