"""The connector's KV events, as vLLM's own scheduler publishes them with the manual's options."""

from __future__ import annotations

import json
import random
from contextlib import ExitStack

import msgspec
import pytest
import yaml
import zmq
from vllm.config import KVEventsConfig
from vllm.distributed.kv_events import BlockRemoved, KVEventBatch
from vllm.lora.request import LoRARequest
from vllm.sampling_params import SamplingParams
from vllm.v1.request import Request

from host_driver.integrations.vllm.protocol.settings import ConnectorSettings
from host_driver.integrations.vllm.scheduler import side as scheduler
from kvlane.errors import ConfigError
from tests.engines.manual import printed, printed_block
from tests.engines.vllm.beside_siblings import MultiEngine, kvlane, multi, sibling
from tests.engines.vllm.engines import BLOCK_TOKENS
from tests.support.engines.vllm_requests import AtOnce
from tests.support.waiting import wait_until

TEXT = random.Random(0).choices(range(1, 100), k=8 * BLOCK_TOKENS + 1)


class WholePrompts(random.Random):
    """Makes a simulated engine compute each prompt in one step."""

    def choice(self, options):
        return 0 if 0 in options else max(options)


class Router:
    """An engine with llm-d's recipe, and a subscriber with llm-d's filter."""

    def __init__(self, model, endpoint, undo, **settings):
        (command,) = printed("docs/engines.md", "kv@POD@MODEL")
        events = KVEventsConfig(**json.loads(command[-1]) | {"endpoint": endpoint})
        transfer = multi(sibling(), kvlane(**settings))
        self.engine = MultiEngine(model, transfer, WholePrompts(0), kv_events_config=events)
        undo.callback(self.engine.scheduler.shutdown)
        self._socket = undo.enter_context(zmq.Context.instance().socket(zmq.SUB))
        self._socket.subscribe("kv@")
        self._socket.connect(endpoint)
        wait_until(self._is_subscribed)

    def _is_subscribed(self):
        self.engine.scheduler.kv_event_publisher.publish(KVEventBatch(ts=0.0, events=[]))
        return self._socket.poll(0)

    def next_events(self, count):
        events = []

        def have_come():
            self.engine.step()
            while self._socket.poll(0):
                topic, _, batch = self._socket.recv_multipart()
                assert topic == b"kv@POD@MODEL"
                events.extend(msgspec.msgpack.decode(batch, type=KVEventBatch).events)
            return len(events) >= count

        wait_until(have_come)
        return events


@pytest.fixture
def new_router(model, tmp_path, monkeypatch):
    monkeypatch.setattr(scheduler, "ThreadPoolExecutor", AtOnce)
    with ExitStack() as undo:
        yield lambda **settings: Router(model, f"ipc://{tmp_path}/events", undo, **settings)


@pytest.mark.parametrize("salt", [None, "pepper"])
@pytest.mark.parametrize("has_lora", [False, True])
def test_a_runs_event_equals_vllms_own_but_for_the_medium(new_router, tmp_path, salt, has_lora):
    router = new_router()
    engine = router.engine
    (tmp_path / "adapter_config.json").write_text("{}")
    (tmp_path / "adapter_model.safetensors").write_text("weights")
    lora = LoRARequest("poet", 7, str(tmp_path)) if has_lora else None
    fields = {"cache_salt": salt, "lora_request": lora, "block_hasher": engine._hasher}
    for name, blocks in (("from the root", 4), ("with a parent", 8)):
        prompt = TEXT[: blocks * BLOCK_TOKENS + 1]
        engine.requests[name] = Request(name, prompt, SamplingParams(max_tokens=1), None, **fields)
        engine.scheduler.add_request(engine.requests[name])
        own, announced = router.next_events(2)
        assert len(own.block_hashes) == 4
        assert announced == msgspec.structs.replace(own, medium="STORAGE")


def test_event_medium_names_stores_and_evictions(new_router):
    router = new_router(event_medium="CPU")
    router.engine.add("a", TEXT)
    _, stored = router.next_events(2)
    assert stored.medium == "CPU"
    router.engine.link.stored = {}
    removed = []
    while len(removed) < len(stored.block_hashes):
        for event in router.next_events(1):
            assert event == BlockRemoved(event.block_hashes, "CPU", group_idx=0)
            removed += event.block_hashes
    assert sorted(removed) == sorted(stored.block_hashes)


@pytest.mark.parametrize("medium", ["", "two words", "x" * 33, 7])
def test_a_malformed_medium_is_refused(medium):
    with pytest.raises(ConfigError, match="event_medium"):
        ConnectorSettings.from_mapping({"target": "nowhere:1", "event_medium": medium})


def test_llm_ds_recipe_weighs_the_default_medium():
    (plugin,) = yaml.safe_load(printed_block("docs/engines.md", "kvCacheBackendConfigs"))
    weights = plugin["parameters"]["indexerConfig"]["kvCacheBackendConfigs"]
    medium = ConnectorSettings(target="nowhere:1").event_medium
    assert medium.lower() in [each["name"] for each in weights]
