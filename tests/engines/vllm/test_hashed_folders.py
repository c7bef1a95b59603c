"""Connector and tier serve while a model's folder is hashed, and then share by its bytes."""

from __future__ import annotations

import os
import random
import shutil
from contextlib import ExitStack

import pytest
from vllm import plugins

from host_driver.integrations import folder_name
from host_driver.integrations.file_history import claim
from host_driver.integrations.vllm.scheduler import side as scheduler
from tests.engines.vllm.engines import BLOCK_TOKENS, Engine, connector_options
from tests.engines.vllm.real_config import config_of, folders_key
from tests.engines.vllm.simulated_steps import ConnectedEngine, TieredEngine, answer_to
from tests.support.engines.vllm_requests import AtOnce, FakeLink
from tests.support.waiting import wait_until

BLOCKS = 3
PROMPT = random.Random(0).choices(range(1, 100), k=BLOCKS * BLOCK_TOKENS + 1)
PLAIN = ["FullAttention"]


@pytest.fixture
def weights(model, tmp_path):
    """The file of weights in a folder that no engine has seen."""
    return shutil.copytree(model, tmp_path / tmp_path.name) / "model.safetensors"


def flip_bit(file):
    content = bytearray(file.read_bytes())
    content[-1000] ^= 1
    file.write_bytes(content)


def loaded_blocks(engine, prompt=PROMPT):
    before = engine.loaded_blocks
    name = str(len(engine.requests))
    engine.add(name, prompt)
    wait_until(lambda: engine.step() or engine.requests[name].is_finished(), 120)
    assert list(engine.requests[name].output_token_ids) == answer_to(prompt)
    return engine.loaded_blocks - before


def finish(engine):
    wait_until(lambda: engine.step() or not engine.scheduler.has_requests(), 120)


def test_the_connector_caches_only_under_its_workers_name(model, monkeypatch):
    monkeypatch.setattr(scheduler, "ThreadPoolExecutor", AtOnce)
    link = FakeLink()
    for name, expected in ((b"old", 0), (b"old", BLOCKS), (b"new", 0)):
        engine = ConnectedEngine(model, random.Random(0), PLAIN, 60, link=link, folder_name=None)
        stored = set(link.stored)
        assert loaded_blocks(engine) == 0
        assert engine.scheduler.has_requests(), "an idle engine must step to hear the name"
        engine.unreported_names.append(name)
        engine.run()
        assert set(link.stored) == stored
        engine.sleep(weights=0)
        assert loaded_blocks(engine) == expected
        engine.run()


def test_the_tier_caches_only_under_its_folders_name(weights, agent, monkeypatch):
    monkeypatch.setattr(folder_name, "_START_WAIT_S", 0)
    for change, expected in ((str, 0), (type(weights).touch, BLOCKS), (flip_bit, 0)):
        change(weights)
        with ExitStack() as stack:
            with claim(weights):
                engine = TieredEngine(
                    weights.parent, random.Random(0), PLAIN, agent.control, deadline_ms=60_000
                )
                stack.callback(engine.scheduler.shutdown)
                assert loaded_blocks(engine, PROMPT[::-1]) == 0
                finish(engine)
            wait_until(lambda engine=engine: engine.tier._epoch.has_folder_name)
            assert loaded_blocks(engine) == expected
            finish(engine)


def chmod(file):
    file.chmod(0o660)


def flip_bit_and_restore_times(file):
    before = file.stat()
    flip_bit(file)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize("change", [chmod, flip_bit_and_restore_times])
@pytest.mark.parametrize(
    ("connector", "extra", "is_noted"),
    [
        ("KvlaneConnector", {}, True),
        ("MultiConnector", {"connectors": [{"kv_connector": "KvlaneConnector"}]}, True),
        ("OffloadingConnector", {"secondary_tiers": [{"type": "KvlaneTier"}]}, True),
        ("KvlaneConnector", {"weights_version": "named"}, True),
        ("AnotherConnector", {"connectors": 2, "secondary_tiers": ["disk"]}, False),
    ],
)
def test_the_plugin_tells_metadata_from_bytes_in_a_first_start(
    weights, connector, extra, is_noted, change
):
    config = config_of(weights.parent)
    config.kv_transfer_config.kv_connector = connector
    config.kv_transfer_config.kv_connector_extra_config = extra
    with claim(weights):
        plugins.load_general_plugins()  # as the core and each worker do
        change(weights)
        wait_until(lambda: chmod(weights) or weights.stat().st_ctime_ns > int(config.instance_id))
    assert (folders_key(config) == folders_key(config)) == (is_noted and change is chmod)


def test_one_version_does_not_join_checkpoints_that_differ_in_one_bit(weights, tmp_path):
    same, other = (shutil.copytree(weights.parent, tmp_path / name) for name in ("same", "other"))
    flip_bit(other / weights.name)
    keys = [folders_key(config_of(each), "v1") for each in (weights.parent, same, other)]
    assert keys[0] == keys[1] != keys[2]


def test_a_processor_file_that_changes_before_the_workers_start_is_noticed(weights):
    file = weights.with_name("video_preprocessor_config.json")
    file.write_text('{"size": 1}')
    config = config_of(weights.parent)
    file.write_text('{"size": 2}')
    plugins.load_general_plugins()
    assert folders_key(config) != folders_key(config)


@pytest.mark.slow
def test_a_real_engine_serves_during_the_hashing_and_then_shares(weights, agent, tmp_path):
    def loads():
        engine.ask("generate", prompts=[PROMPT], max_tokens=2)
        engine.empty_cache()
        return engine.ask("figures").get("kvlane_loaded_blocks", 0)

    with ExitStack() as stack:
        with claim(weights):
            options = connector_options(agent.control)
            engine = stack.enter_context(Engine(weights.parent, tmp_path / "engine.log", **options))
            assert [loads(), loads()] == [0, 0]
        wait_until(loads, 120)
