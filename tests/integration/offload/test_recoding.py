"""Cold blocks change to a stronger step in every tier, and nothing is lost meanwhile."""

import time

import numpy as np
import pytest

import host_driver
from dpu_agent.tenants.config import TenantConfig
from dpu_agent.tenants.table import Tenants
from host_driver import errors
from tests.support.backup.backups import disks, run, running, target_in
from tests.support.cluster.clusters import keys_of
from tests.support.conversations.chats import stats
from tests.support.offload.codec_tables import (
    TOKENS,
    blocks_of,
    connect,
    error_of,
    layout_of,
    read,
    tables_in,
    tables_of,
)
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.waiting import wait_until

KEYS = keys_of(0, 24)
BLOCKS, POSITIONS = blocks_of(0, len(KEYS))
ENGINE = "chat/vllm lab/Made-Up rank 0"
HBM = "--set=hbm.capacity_bytes=1MiB"


def cold(folder, **terms):
    told = {"cold_step": "strong", "cold_after_s": 1, "cold_cores": 1} | terms
    entry = ", ".join(f"{name}: {value}" for name, value in told.items())
    return tables_in(folder / "tables", tables_of()), f"--set=tenants.chat={{{entry}}}"


def figure(agent, name="recoded_blocks"):
    return stats(agent).device_counters.get(f"offload_{name}", 0)


@pytest.mark.slow
@pytest.mark.parametrize("has_hbm", [False, True])
@pytest.mark.parametrize("has_files", [False, True])
def test_idle_blocks_shrink_in_all_tiers_and_stay_persistent(tmp_path, has_files, has_hbm):
    options = *cold(tmp_path, share=0.9), *KeyPlace(tmp_path).agent_options, *[HBM] * has_hbm
    options += disks(tmp_path / "files") * has_files
    with running(*options) as agent, connect(agent, f"fast,{AES}", ENGINE) as dpu:
        dpu.store(KEYS, BLOCKS, positions=POSITIONS, persistent=has_files)
        wait_until(lambda: figure(agent) == len(KEYS))
        nbytes = figure(agent, "encoded_bytes") - figure(agent, "recoded_saved_bytes")
        assert nbytes < 0.2 * BLOCKS.nbytes
        assert error_of(decoded := read(dpu, KEYS), BLOCKS) < 0.25
        assert stats(agent).store.bytes == nbytes
        assert stats(agent).tenants[0].used_bytes[0] < nbytes + len(KEYS) * 4096
    if has_files:
        with running(*options, target_in(tmp_path / "target")) as agent:
            made = run(agent, "backup create")
            assert (made["persistent_blocks"], made["bytes"]) == (len(KEYS), nbytes)
            with connect(agent, f"fast,{AES}", ENGINE) as dpu:
                assert np.array_equal(read(dpu, KEYS), decoded)


@pytest.mark.slow
def test_blocks_that_lie_in_files_since_a_restart_are_recoded_there(tmp_path):
    options = *disks(tmp_path / "files", 3, 1), *KeyPlace(tmp_path).agent_options
    with (
        running(*options, cold(tmp_path)[0]) as agent,
        connect(agent, f"fast,{AES}", ENGINE) as dpu,
    ):
        dpu.store(KEYS, BLOCKS, positions=POSITIONS, persistent=True)
    with running(*options, *cold(tmp_path)) as agent:
        wait_until(lambda: (figure(agent), stats(agent).store.blocks) == (len(KEYS), 0))
        with connect(agent, f"fast,{AES}", ENGINE) as dpu:
            assert error_of(read(dpu, KEYS), BLOCKS) < 0.25


@pytest.mark.hard
@pytest.mark.slow
def test_a_kill_during_recoding_leaves_each_persistent_block_in_one_form(tmp_path):
    options = *disks(tmp_path / "files"), *cold(tmp_path, cold_cores=0.3)
    with running(*options) as agent, connect(agent, "fast") as dpu:
        dpu.store(KEYS, BLOCKS, positions=POSITIONS, persistent=True)
        wait_until(lambda: figure(agent) >= 3)
    with running(*options[:-1], target_in(tmp_path / "target")) as agent:
        assert run(agent, "backup create")["persistent_blocks"] == len(KEYS)
        with connect(agent, "fast") as dpu:
            assert error_of(read(dpu, KEYS), BLOCKS) < 0.25


@pytest.mark.slow
def test_exact_blocks_and_those_of_other_tenants_stay(tmp_path):
    with running(*cold(tmp_path)) as agent:
        for rows, pipeline, name in (0, "", "chat"), (1, "zstd", "chat"), (2, "fast", "other"):
            with connect(agent, pipeline, name) as dpu:
                dpu.store(KEYS[rows:][:1], BLOCKS[1:2], positions=[TOKENS])
        with connect(agent, "fast") as dpu:
            before = read(dpu, KEYS[:3])
            dpu.store(KEYS[3:5], BLOCKS[3:5], positions=POSITIONS[3:5])
            wait_until(lambda: figure(agent) >= 2)
            assert np.array_equal(read(dpu, KEYS[:3]), before)
            assert figure(agent) == 2


@pytest.mark.slow
def test_a_block_that_was_recoded_is_not_rounded_a_third_time(tmp_path):
    files = disks(tmp_path / "files")
    with running(*files, *cold(tmp_path)) as agent, connect(agent, "fast") as dpu:
        dpu.store(KEYS[:1], BLOCKS[:1], positions=[0], persistent=True)
        wait_until(lambda: figure(agent) == 1)
        twice = read(dpu, KEYS[:1])
    with (
        running(*files, *cold(tmp_path, cold_step="'strong:1'")) as agent,
        connect(agent, "strong") as dpu,
    ):
        dpu.store(KEYS[1:2], BLOCKS[:1], positions=[0])
        wait_until(lambda: figure(agent) == 1)
        assert np.array_equal(read(dpu, KEYS[:1]), twice)


def test_only_the_blocks_outside_a_window_are_recoded_at_once(tmp_path):
    rows = BLOCKS.reshape(len(KEYS) * TOKENS, -1)
    with running(*cold(tmp_path, cold_after_s=86400)) as agent, connect(agent, "fast") as dpu:
        chat = dpu.conversation("long", window_tokens=4 * TOKENS)
        chat.hold(600)
        chat.append(range(len(rows)), rows)
        chat.commit()
        wait_until(lambda: figure(agent) == len(KEYS) - 5)
        dpu.store(KEYS, BLOCKS, positions=POSITIONS)
        same = (chat.read().rows.reshape(BLOCKS.shape) == read(dpu, KEYS)).all(1)
    assert same.tolist() == [True] + [False] * (len(KEYS) - 5) + [True] * 4


@pytest.mark.slow
def test_readers_backups_and_deletes_meet_recoding_without_a_loss(tmp_path):
    options = *cold(tmp_path, cold_after_s=86400), *disks(tmp_path / "files"), HBM
    rows = BLOCKS.reshape(len(KEYS) * TOKENS, -1)
    with running(*options, target_in(tmp_path / "target")) as agent, connect(agent, "fast") as dpu:
        for turn in range(4):
            chat = dpu.conversation(f"turn {turn}", window_tokens=TOKENS)
            chat.append(tokens := range(turn, turn + len(rows)), rows)
            chat.commit()
            keys = host_driver.block_chain(dpu.root_key, tokens, TOKENS)
            dpu.delete(keys[3:6])
            assert run(agent, "backup create")["blocks"] == (turn + 1) * (len(KEYS) - 3)
            for _ in range(10):
                assert error_of(read(dpu, keys[6:]), BLOCKS[6:]) < 0.25
            assert not dpu.exist(keys[3:6]).any()
        wait_until(lambda: figure(agent) >= 4 * (len(KEYS) - 5))


@pytest.mark.slow
def test_recoding_keeps_its_budget(tmp_path):
    with running(*cold(tmp_path, cold_cores=0.01)) as agent, connect(agent, "fast") as dpu:
        dpu.store(KEYS, BLOCKS, positions=POSITIONS)
        wait_until(lambda: figure(agent) >= 1)
        began_s, before_us = time.monotonic(), figure(agent, "recoding_us")
        wait_until(lambda: figure(agent) >= 6)
        spent_s = (figure(agent, "recoding_us") - before_us) / 1e6
        assert spent_s < 2 * 0.01 * (time.monotonic() - began_s) + 0.02


@pytest.mark.slow
def test_a_layout_that_the_cold_step_does_not_fit_is_refused(tmp_path):
    with running(*cold(tmp_path)) as agent:
        with pytest.raises(errors.ConfigError, match="strong needs all 4 heads"):
            connect(agent, "fast", layout=layout_of(heads=2))
        connect(agent, "fast", "other", layout=layout_of(heads=2)).close()


@pytest.mark.parametrize(("pipeline", "step"), [("int8", "strong"), ("strong", "fast")])
def test_a_cold_step_without_effect_is_refused(pipeline, step):
    with pytest.raises(errors.ConfigError, match="recodes no block"):
        TenantConfig(pipeline=pipeline, cold_step=step).validate()


def test_a_cold_step_needs_tables():
    with pytest.raises(errors.ConfigError, match=r"needs offload\.tables_directory"):
        Tenants({"chat": TenantConfig(cold_step="strong")})
