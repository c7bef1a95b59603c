"""``--set`` of ``kvlane emulate``: any setting, as YAML; errors take one line."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from kvlane.errors import ConfigError
from kvlane_tools.command_line.emulate import emulate
from kvlane_tools.command_line.overrides import add_settings


def test_values_are_yaml() -> None:
    mapping: dict[str, dict[str, object]] = {"store": {"policy": "lru"}}
    texts = ["store.policy=mq", "nvme.prefetch_bytes_per_s=1MiB", "data.workers=2"]
    add_settings(mapping, [*texts, "tenants.llama-3.1={share: 0.5}"])
    assert mapping == {
        "tenants": {"llama-3.1": {"share": 0.5}},
        "store": {"policy": "mq"},
        "nvme": {"prefetch_bytes_per_s": "1MiB"},
        "data": {"workers": 2},
    }


@pytest.mark.parametrize("text", ["store", "store=1", "store.policy", ".=1", "=", "store.=x"])
def test_what_is_no_setting_is_said(text: str) -> None:
    with pytest.raises(ConfigError, match=r"SECTION\.NAME=VALUE"):
        add_settings({}, [text])


def test_what_is_no_yaml_is_said() -> None:
    with pytest.raises(ConfigError, match="invalid YAML value"):
        add_settings({}, ["store.policy=[1"])


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("store.colour=red", "store.colour is an unknown key"),
        ("shop.policy=lru", "shop is an unknown key"),
        ("store.policy=none", "store.policy: 'none' is unknown"),
        ("tenants.a.shar=0.5", "the nearest known one is tenants.a.share"),
        ("tenants.a={share: 2}", "tenants.a.share: 2.0 is out of range"),
    ],
)
def test_the_agent_checks_them_as_it_does_its_file(text: str, said: str) -> None:
    result = CliRunner().invoke(emulate, ["--listen", "127.0.0.1:0", "--set", text])
    assert result.exit_code == 2
    assert said in result.output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value", "cause"),
    [("[" * 1000, "nested more than"), ("010", "octal"), ("2024-99-99", "not readable")],
    ids=["nested", "octal", "date"],
)
def test_values_are_read_as_strictly_as_files(value: str, cause: str) -> None:
    with pytest.raises(ConfigError, match=cause):
        add_settings({}, [f"data.workers={value}"])
