"""Mistakes in profiles, pipelines, jobs and policies get their cause and a remedy."""

from __future__ import annotations

import pytest

from dpu_agent.config import AgentConfig
from dpu_agent.offload.pipelines import Pipelines
from dpu_agent.offload.profile import Accelerators
from dpu_agent.security.policy import parse_policy
from host_driver import DriverConfig, KeyStatus, Namespace, connect_sync
from kvlane.base.settings.config import load_text
from kvlane.errors import ConfigError
from tests.support.cluster.clusters import keys_of


@pytest.mark.parametrize("name", ["bluefield3", "BlueField-4", "no/such.yaml"])
def test_an_unknown_profile_lists_the_profiles(name: str) -> None:
    with pytest.raises(ConfigError, match="one of bluefield-2, bluefield-3, emulator"):
        Accelerators(name, model_rates=False)


def steps_of(entry: str) -> str:
    config = load_text(AgentConfig, f"tenants: {{chat: {{pipeline: {entry}}}}}", "agent.yaml")
    pipelines = Pipelines(config.offload, tenant_steps=config.tenant_table().pipelines)
    return pipelines.for_session(Namespace(name="chat", kv_dtype="half"), "").text


@pytest.mark.parametrize("entry", ["[int8, zstd]", "'int8,zstd'", "[zstd int8]"])
def test_a_tenants_steps_may_be_a_list(entry: str) -> None:
    assert steps_of(entry) == "int8,zstd"


@pytest.mark.parametrize(
    ("entry", "remedy"),
    [
        ("{int8: zstd}", "text"),
        ("[[zstd]]", "text"),
        ("7", "text"),
        ("", "text"),
        ("[zip]", "zstd"),
    ],
)
def test_a_wrong_entry_is_named_with_a_remedy(entry: str, remedy: str) -> None:
    with pytest.raises(ConfigError, match=rf"tenants\.chat\.pipeline: .*{remedy}"):
        steps_of(entry)


@pytest.mark.slow
def test_results_name_another_algorithm_and_an_odd_length() -> None:
    namespace, config = Namespace(kv_dtype="float16"), DriverConfig(pipeline="int8")
    with connect_sync("emulated:", namespace=namespace, config=config) as dpu:
        packed = dpu.compress([bytes(99)], algorithm="lz4").outputs
        assert "pass the algorithm that made it" in repr(dpu.decompress(packed, [bytearray(99)]))
        stored = dpu.store(keys := keys_of(1, 2), [bytes(3), bytes(4)])
        assert stored.statuses.tolist() == [KeyStatus.BAD_DATA, KeyStatus.OK]
        assert "odd length" in repr(stored)
        assert dpu.store(keys, [bytes(4)] * 2).statuses.tolist() == [KeyStatus.OK, KeyStatus.EXISTS]


@pytest.mark.parametrize(
    "names",
    ["namespaces: [\u201cchat\u201d]", "namespaces: \u2018*\u2019", "tenants: \u201ea\u201c"],
)
def test_a_policy_refuses_curly_quotes(names: str) -> None:
    text = f'rules:\n- identities: ["*"]\n  operations: [read]\n  {names}\n'
    with pytest.raises(ConfigError, match=r"line 4: .* curly quotes"):
        parse_policy(text.encode(), "policy.yaml")
