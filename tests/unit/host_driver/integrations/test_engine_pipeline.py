"""The ``pipeline`` setting reaches the agent, and quantised blocks stay apart from exact ones."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from host_driver.config import DriverConfig
from host_driver.emulated import EmulatedOptions
from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.engine_pipeline import engine_root
from host_driver.integrations.given_settings import EngineSettings
from host_driver.integrations.lmcache.settings import AdapterSettings
from host_driver.integrations.vllm.protocol.settings import ConnectorSettings
from kvlane.errors import ConfigError
from kvlane.keys import root_key
from kvlane.namespace import Namespace
from tests.support.driver.driver_calls import start_agent


@pytest.fixture(scope="module")
def target() -> Iterator[str]:
    settings = ("offload.pipeline=crc32c", "tenants.lossy={pipeline: int8}")
    with closing(start_agent(EmulatedOptions(capacity=8 << 20, settings=settings))) as agent:
        yield agent.control


def linked(target: str, namespace: Namespace, pipeline: str) -> closing[AgentLink]:
    config = DriverConfig(pipeline=pipeline, control_timeout_ms=120_000)
    return closing(AgentLink(target, namespace, salt=b"s", config=config, deadline_ms=120_000))


@pytest.mark.parametrize("kind", [ConnectorSettings, AdapterSettings])
def test_the_setting_becomes_the_drivers(kind: type[EngineSettings]) -> None:
    given = {"target": "there:1", "pipeline": "int8,zstd", "driver": {"queue_depth": 3}}
    given["weights_version"] = "1"
    assert kind.from_mapping(given).driver == DriverConfig(queue_depth=3, pipeline="int8,zstd")
    for wrong in ({"pipeline": "int3"}, {"pipeline": [["lz4"]]}, {"driver": {"pipeline": "lz4"}}):
        with pytest.raises(ConfigError, match="pipeline"):
            kind.from_mapping({**given, **wrong})


def test_a_pipeline_turns_loading_by_layer_off(caplog: pytest.LogCaptureFixture) -> None:
    assert ConnectorSettings(target="there:1", by_layer=True).by_layer
    assert not ConnectorSettings(target="there:1", by_layer=True, pipeline="lz4").by_layer
    assert "by_layer is off" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("kv_dtype", ["bfloat16 of torch.bfloat16", "float16 auto", "bfloat16 "])
@pytest.mark.parametrize("pipeline", ["zstd", "int8"])
def test_an_engine_has_its_connections_root(target: str, kv_dtype: str, pipeline: str) -> None:
    namespace = Namespace(name=kv_dtype.strip(), kv_dtype=kv_dtype)
    root = engine_root(namespace, b"s", pipeline)
    assert (root == root_key(namespace, b"s")) == (pipeline == "zstd")
    with linked(target, namespace, pipeline) as link:
        assert link.call(lambda dpu: dpu.root_key, b"") == root
        assert link.pipeline == f"{pipeline},crc32c"


@pytest.mark.slow
@pytest.mark.parametrize("kv_dtype", ["", "float32", "uint8 of torch.bfloat16"])
def test_only_16_bit_floats_are_quantised(target: str, kv_dtype: str) -> None:
    with pytest.raises(ConfigError, match="remove int4 from pipeline"):
        linked(target, Namespace(kv_dtype=kv_dtype), "int4")


@pytest.mark.slow
def test_the_agent_cannot_quantise_unknown_to_the_engine(target: str) -> None:
    namespace = Namespace(name="lossy", kv_dtype="float16")
    with pytest.raises(ConfigError, match="same quantisation"):
        linked(target, namespace, "")
    with linked(target, namespace, "int8") as link:
        assert link.is_up
