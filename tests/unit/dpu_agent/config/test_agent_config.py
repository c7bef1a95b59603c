"""The agent's configuration: its defaults hold together, its relations are refused by name."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from pathlib import Path

import pytest

from dpu_agent.cache.policy.registry import POLICIES
from dpu_agent.config import AgentConfig, SessionsConfig, StoreConfig, TenantConfig
from kvlane.base.settings.config import load_file, load_mapping, parse_endpoint, render
from kvlane.errors import ConfigError
from kvlane.limits import MAX_BLOCK_BYTES, MAX_QUEUE_DEPTH, MAX_SESSIONS, MIN_BLOCK_BYTES


def test_defaults() -> None:
    config = load_mapping(AgentConfig, {})
    assert parse_endpoint(config.control.listen) == ("127.0.0.1", 50057)
    assert config.metrics.listen == ""
    assert (config.device.verbs, config.device.options) == ("emulator", {})
    assert config.store == StoreConfig(capacity_bytes=1 << 30, block_bytes=0, policy="lru")
    assert config.sessions == SessionsConfig(
        max_sessions=0, max_queue_depth=64, watch_grace_ms=10000
    )


def test_defaults_written_out_satisfy_every_check(tmp_path: Path) -> None:
    path = tmp_path / "agent.yaml"
    path.write_text(re.sub(r"(?m)^( *)#(?=\w)", r"\1", render(AgentConfig())))
    assert load_file(AgentConfig, path) == AgentConfig()


def test_every_setting_is_documented() -> None:
    config = AgentConfig()
    for section in dataclasses.fields(config):
        values = getattr(config, section.name)
        if section.name == "tenants":
            values = TenantConfig()
        lines = render(values).splitlines()
        for field in dataclasses.fields(values):
            head = f"#{field.name}:", f"{field.name}:"
            above = next(i for i, line in enumerate(lines) if line.startswith(head))
            assert lines[above - 1].startswith("# "), field.name


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mapping", "path"),
    [
        ({"control": {"listen": "50057"}}, "control.listen"),
        ({"device": {"verbs": "mlx5"}}, "device.verbs"),
        ({"device": {"options": "udp"}}, "device.options"),
        ({"store": {"block_bytes": MIN_BLOCK_BYTES - 1}}, "store.block_bytes"),
        ({"store": {"block_bytes": MAX_BLOCK_BYTES + 1}}, "store.block_bytes"),
        ({"store": {"capacity_bytes": "63KiB"}}, "store.capacity_bytes"),
        ({"store": {"capacity_bytes": "1023KiB", "block_bytes": "1MiB"}}, "store.capacity_bytes"),
        ({"store": {"policy": "newest"}}, "store.policy"),
        ({"nvme": {"compression": "lz4"}}, "nvme.compression"),
        ({"nvme": {"compression_level": 0}}, "nvme.compression_level"),
        ({"nvme": {"compression_level": 20}}, "nvme.compression_level"),
        ({"nvme": {"element_bytes": 0}}, "nvme.element_bytes"),
        ({"nvme": {"element_bytes": 3}}, "nvme.element_bytes"),
        ({"nvme": {"element_bytes": 8}}, "nvme.element_bytes"),
        ({"sessions": {"max_sessions": -1}}, "sessions.max_sessions"),
        ({"sessions": {"max_sessions": MAX_SESSIONS + 1}}, "sessions.max_sessions"),
        ({"sessions": {"max_queue_depth": 0}}, "sessions.max_queue_depth"),
        ({"sessions": {"max_queue_depth": MAX_QUEUE_DEPTH + 1}}, "sessions.max_queue_depth"),
        ({"sessions": {"watch_grace_ms": 0}}, "sessions.watch_grace_ms"),
        ({"sessions": {"watch_grace": 5}}, "sessions.watch_grace"),
        ({"metrics": {"listen": "9100"}}, "metrics.listen"),
        ({"events": {"replay_endpoint": "tcp://*:5558"}}, "events.replay_endpoint"),
        ({"events": {"endpoint": "localhost:5557"}}, "events.endpoint"),
        ({"security": {"trusted_networks": ["gpu1"]}}, "security.trusted_networks"),
        ({"events": {"buffer_steps": 0}}, "events.buffer_steps"),
        ({"tenants": {"a": {}}}, "tenants.a.share"),
        ({"tenants": {"a": {"share": 0}}}, "tenants.a.share"),
        ({"tenants": {"a": {"share": 1.1}}}, "tenants.a.share"),
        ({"tenants": {"a": {"share": 0.6}, "b": {"share": 0.5}}}, "tenants"),
        ({"tenants": {"a": {"share": 0.5, "policy": "newest"}}}, "tenants.a.policy"),
        ({"tenants": {"a": {"share": 0.5, "nvme_policy": "x"}}}, "tenants.a.nvme_policy"),
        ({"tenants": {"a": {"part": 0.5}}}, "tenants.a.part"),
        ({"tenants": {"a": 0.5}}, "tenants.a"),
        ({"tenants": {7: {"share": 0.5}}}, "tenants.7"),
        ({"tenants": {"other": {"share": 0.5}}}, "tenants.other"),
        ({"tenants": {"a\n": {"share": 0.5}}}, "tenants.a"),
        ({"tenants": {f"t{n}": {"share": 0.01} for n in range(17)}}, "tenants"),
    ],
)
def test_what_the_agent_cannot_keep_is_refused_by_name(
    mapping: Mapping[str, object], path: str
) -> None:
    with pytest.raises(ConfigError, match=rf"^agent\.yaml: {path}\b"):
        load_mapping(AgentConfig, mapping)


@pytest.mark.parametrize("policy", sorted(POLICIES))
def test_a_policy_is_chosen_by_name(policy: str) -> None:
    assert load_mapping(AgentConfig, {"store": {"policy": policy}}).store.policy == policy


def test_an_unknown_policy_lists_those_there_are() -> None:
    with pytest.raises(ConfigError) as caught:
        load_mapping(AgentConfig, {"store": {"policy": "newest"}})
    assert all(policy in str(caught.value) for policy in POLICIES)


def test_capacity_of_exactly_one_block_is_enough() -> None:
    store = {"capacity_bytes": MAX_BLOCK_BYTES, "block_bytes": MAX_BLOCK_BYTES}
    assert load_mapping(AgentConfig, {"store": store}).store.block_bytes == MAX_BLOCK_BYTES


def test_tenants_have_policies_by_tier() -> None:
    settings = {"share": 0.25, "policy": "mq", "nvme_policy": "reuse"}
    config = load_mapping(AgentConfig, {"tenants": {"llama-3.1": settings, "b": {"share": 0.75}}})
    tenant = config.tenants["llama-3.1"]
    assert (tenant.share, tenant.policy_in("store"), tenant.policy_in("nvme")) == (
        0.25,
        "mq",
        "reuse",
    )
    assert config.tenants["b"].policy_in("store") == ""


def test_tenants_written_out_are_read_again(tmp_path: Path) -> None:
    tenants = {"llama-3.1": {"share": 0.25}, 'x: "y" #': {"share": 0.5, "policy": "arc"}}
    config = load_mapping(AgentConfig, {"tenants": tenants})
    path = tmp_path / "agent.yaml"
    path.write_text(render(config))
    assert load_file(AgentConfig, path) == config


def test_any_number_of_even_shares_is_a_whole() -> None:
    tenants = {f"t{number}": {"share": 0.1} for number in range(10)}
    assert len(load_mapping(AgentConfig, {"tenants": tenants}).tenants) == 10


def test_device_options_pass_through() -> None:
    options = {"link": "udp", "faults": {"drop": 0.1}}
    assert load_mapping(AgentConfig, {"device": {"options": options}}).device.options == options
