"""A target ``emulated:``, ``kvlane emulate`` and the agent's file agree on every setting."""

from __future__ import annotations

import copy
import json
import pickle
from collections.abc import Iterator
from dataclasses import asdict, fields, is_dataclass
from typing import Any
from unittest.mock import DEFAULT, patch
from urllib.parse import urlencode

import pytest

from dpu_agent.cache.policy.registry import POLICIES
from dpu_agent.config import AgentConfig
from emulator.nic.options import NicOptions
from host_driver.emulated import EmulatedAgent, emulate_arguments, parse_emulated
from host_driver.short_names import NIC_SECTION, PRIVATE_PRESET, SHORT_NAMES
from kvlane.base.settings.agent_settings import POLICY_NAMES, SharedNicOptions
from kvlane.base.settings.config import Setting, declaration, load_mapping, load_text
from kvlane.errors import AgentUnreachableError, ConfigError
from kvlane_tools.command_line.emulate import emulate

PRIVATE = {**PRIVATE_PRESET, "control.listen": "127.0.0.1:0"}
KEYS = {"offload.master_key_file": "master", "offload.key_directory": "keys"}
ETCD = {"cluster.listen": "127.0.0.1:7", "cluster.key_file": "keys", "cluster.etcd": "127.0.0.1:7"}
ETCD_ACCESS = {f"cluster.etcd_{name}": "a" for name in ("tls_directory", "user", "password_file")}
EXAMPLES: dict[str, dict[str, Any]] = {
    "tenants": {"tenants.a": {"share": 0.5}},
    "store.block_bytes": {"store.block_bytes": "64KiB"},
    "hbm.capacity_bytes": {"hbm.capacity_bytes": "2MiB"},
    "events.endpoint": {"events.endpoint": "ipc://a"},
    "events.replay_endpoint": {"events.replay_endpoint": "ipc://a", "events.endpoint": "ipc://b"},
    "cluster.listen": {"cluster.listen": "127.0.0.1:7", "cluster.key_file": "keys"},
    "cluster.shared.quotas": {"cluster.shared.quotas.a": {"share": 0.5}},
    "cluster.shared.target_busy": {"cluster.shared.target_busy": 0.5},
    "cluster.device_options": {"cluster.device_options.seed": 3},
    "offload.pipeline": {"offload.pipeline": "zstd,crc32c"},
    "offload.key_service": {"offload.key_service": "a:b", "offload.key_directory": "keys"},
    "security.policy_file": {"security.policy_file": "policy", "security.tls_directory": "tls"},
    "security.trusted_networks": {"security.trusted_networks": "10.0.0.0/24"},
    "security.data_path": {"security.data_path": "plain"},
    "conversations.held_share": {"conversations.held_share": 0.25},
    "conversations.catalogue_bytes": {"conversations.catalogue_bytes": "2MiB"},
    "nvmeof.listen": {"nvmeof.listen": "tcp://127.0.0.1:7"},
    "nvmeof.nqn": {"nvmeof.nqn": "nqn.2026-12.org.example:kv"},
    "nvmeof.namespaces": {"nvmeof.namespaces.a": {"hosts": "any"}},
    "backup.target": {"backup.target": "/backups"},
    "backup.restore_from": {"backup.restore_from": "/backups"},
    "backup.every_s": {"backup.every_s": 5, "backup.target": "/backups"},
    "backup.s3_endpoint": {"backup.s3_endpoint": "http://127.0.0.1:7"},
    "backup.s3_region": {"backup.s3_region": "eu-west-1"},
    "device.options.dcqcn": {"device.options.dcqcn": "tuned", "device.options.congestion_bps": 9},
    "tracing.endpoint": {"tracing.endpoint": "http://127.0.0.1:7"},
    "audit.file": {"audit.file": "log", "audit.signing_key_file": "key"},
    **dict.fromkeys(KEYS, KEYS),
    **dict.fromkeys(ETCD_ACCESS, ETCD | ETCD_ACCESS),
    "device.options.channels": {"device.options.channels": 2, "device.options.link": "pcie"},
    "device.options.interface": {"device.options.interface": "lo", "device.options.link": "raw"},
    "device.options.directory": {"device.options.directory": "/a", "device.options.link": "pcie"},
    "device.options.revocable": {"device.options.revocable": True, "device.options.link": "pcie"},
    "device.shared_directory": {"device.shared_directory": "/a", "device.options.link": "pcie"},
    "device.transports": {"device.transports": "udp"},
    "device.options.faults": {"device.options.faults": "drop=0.01,dup=0.02"},
    "device.options.mtu_bytes": {"device.options.mtu_bytes": 1024},
}
"""Settings whose valid values cannot be guessed from their declarations. Nothing is started."""


def leaves(section: Any, prefix: str = "") -> Iterator[tuple[str, Any, Setting]]:
    for field in fields(section):
        path, value = prefix + field.name, getattr(section, field.name)
        if path == NIC_SECTION:
            value = load_mapping(NicOptions, value)
        if is_dataclass(value):
            yield from leaves(value, f"{path}.")
        else:
            yield path, value, Setting.of(field)


DECLARED = {path: (default, about) for path, default, about in leaves(AgentConfig())}


def values_of(config: AgentConfig) -> dict[str, Any]:
    return {path: value for path, value, _ in leaves(config)}


def from_file(settings: dict[str, Any]) -> dict[str, Any]:
    document: dict[str, Any] = {}
    for path, value in settings.items():
        *sections, name = path.split(".")
        inner = document
        for section in sections:
            inner = inner.setdefault(section, {})
        inner[name] = value
    return values_of(load_text(AgentConfig, json.dumps(document), "agent.yaml"))


def from_flags(*arguments: str) -> dict[str, Any]:
    with patch.multiple(
        emulate.callback.__module__, run_command=DEFAULT, _preferring_udp=DEFAULT
    ) as mocks:
        emulate.main(arguments, standalone_mode=False)
        mocks["run_command"].call_args.args[0]()
    return values_of(*mocks["_preferring_udp"].call_args.args)


def from_target(settings: dict[str, Any]) -> dict[str, Any]:
    return from_flags(*emulate_arguments(parse_emulated(f"emulated:?{urlencode(settings)}")))


def changing(path: str) -> dict[str, Any]:
    """Return valid settings that move ``path`` away from its default."""
    if path in EXAMPLES:
        return EXAMPLES[path]
    default, about = DECLARED[path]
    if about.choices:
        value: Any = min(set(about.choices) - {default})
    elif isinstance(default, bool):
        value = not default
    elif isinstance(default, int | float):
        value = default * 2 or 1
    else:
        value = "127.0.0.1:7"
    return {**(EXAMPLES["cluster.listen"] if path.startswith("cluster.") else {}), path: value}


def test_defaults_differ_only_by_the_preset_of_a_private_agent() -> None:
    assert from_flags() == from_file({})
    assert from_target({}) == from_file(PRIVATE)


@pytest.mark.slow
@pytest.mark.parametrize("path", DECLARED)
def test_a_full_name_means_the_same_everywhere(path: str) -> None:
    settings = changing(path)
    texts = {name: json.dumps(value) for name, value in settings.items()}
    assert from_file(settings)[path] != DECLARED[path][0]
    assert from_flags(*(f"--set={n}={text}" for n, text in texts.items())) == from_file(settings)
    assert from_target(texts) == from_file(PRIVATE | settings)


@pytest.mark.parametrize("name", SHORT_NAMES)
def test_a_short_name_means_its_full_name(name: str) -> None:
    settings = changing(SHORT_NAMES[name])
    short = {each: settings[path] for each, path in SHORT_NAMES.items() if path in settings}
    flags = [f"--{each.replace('_', '-')}={value}" for each, value in short.items()]
    assert from_flags(*flags) == from_file(settings)
    assert from_target(short) == from_file(PRIVATE | settings)


def test_the_nic_uses_the_shared_declarations() -> None:
    for field in fields(SharedNicOptions):
        assert Setting.of(declaration(NicOptions, field.name)) is Setting.of(field)


def test_the_settings_name_every_policy() -> None:
    assert set(POLICIES) == POLICY_NAMES


@pytest.mark.slow
def test_a_private_agent_reports_an_unknown_full_name(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("host_driver.emulated.compile_ahead", lambda options: None)
    with pytest.raises(ConfigError, match=r"nearest known one is nvme\.prefetch") as caught:
        EmulatedAgent(parse_emulated("emulated:?nvme.prefech=none"), 120_000)
    assert isinstance(caught.value, AgentUnreachableError)


def test_a_configuration_can_be_pickled_and_copied() -> None:
    mapping = {"tenants": {"a": {"share": 0.5}}, "device": {"options": {"link": "pcie"}}}
    for config in (AgentConfig(), load_mapping(AgentConfig, mapping)):
        assert pickle.loads(pickle.dumps(config)) == copy.deepcopy(config) == config
        assert asdict(config)["device"]["options"] == config.device.options
