"""A removed setting is an error that names its successor, unless it has its former default."""

from dataclasses import replace
from pathlib import Path

import pytest

from dpu_agent.config import AgentConfig
from kvlane.base.settings.config import load_file, load_mapping, load_text, render
from kvlane.base.settings.removed import REMOVED_SETTINGS
from kvlane.errors import ConfigError
from kvlane_tools.command_line.overrides import add_settings, put_setting


@pytest.mark.parametrize(
    ("given", "name", "successor"),
    [
        ("fairness.tenants.a={weight: 2}", "fairness.tenants", "tenants.NAME"),
        ("fairness.tenants.a={}", "fairness.tenants", "tenants.NAME"),
        ("offload.pipelines.a=aes-256-gcm", "offload.pipelines", "tenants.NAME.pipeline"),
        ("offload.pipelines=zstd", "offload.pipelines", "tenants.NAME.pipeline"),
        ("events.batches=maps", "events.batches", "arrays"),
        ("cluster.shared.replicas=3", "cluster.shared.replicas", "directory_replicas"),
    ],
)
def test_a_removed_setting_names_its_successor(given, name, successor):
    mapping = {}
    add_settings(mapping, [given])
    with pytest.raises(ConfigError, match=f"{name} is a removed setting; .*{successor}"):
        load_mapping(AgentConfig, mapping)


@pytest.mark.parametrize("name", REMOVED_SETTINGS)
def test_a_removed_setting_with_its_former_default_is_ignored(name):
    for default in REMOVED_SETTINGS[name].defaults:
        mapping = {}
        put_setting(mapping, name, default)
        assert load_mapping(AgentConfig, mapping) == AgentConfig()


def test_a_file_that_config_show_wrote_with_all_defaults_loads():
    config = load_file(AgentConfig, Path(__file__).with_name("shown_by_150e022.yaml"))
    usual = AgentConfig()
    assert config.events.hashes == "bytes"  # the default of that release
    assert config.sessions == replace(usual.sessions, max_sessions=64)  # likewise
    former = replace(config, device=usual.device, events=usual.events, sessions=usual.sessions)
    assert former == usual
    assert config.transports() == ("shm", "tcp", "udp")  # as in that release
    assert load_text(AgentConfig, render(config), "shown") == config
