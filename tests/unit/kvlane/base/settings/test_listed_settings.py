"""A setting with several values takes a YAML list, wherever settings are given."""

from __future__ import annotations

import ast
import importlib
import json
import re
from collections.abc import Iterator
from dataclasses import Field, dataclass, fields, is_dataclass
from typing import Any

import pytest
from click.testing import CliRunner

from dpu_agent.config import AgentConfig
from host_driver import DriverConfig
from host_driver.connection.arguments import read_arguments
from host_driver.emulated import emulate_arguments, parse_emulated
from host_driver.fallback.members import is_cluster
from host_driver.integrations.given_settings import EngineSettings as BaseOfSettings
from kvlane.base.settings import config
from kvlane.base.settings.config import Setting, load_text, render, setting
from kvlane.errors import ConfigError
from kvlane_tools.command_line import emulate
from tests.support.repository import ROOT


class EngineSettings(BaseOfSettings):
    OPTION = "the option"


PACKAGES = ("dpu_agent", "emulator", "host_driver", "kvlane_tools", "proto/kvlane")
_SOUNDS_LIKE_SEVERAL = re.compile(r"\w,\w|separated|^Directories|Several are")
VALUES = {
    "directories": ["/a b", "/c,d"],
    "pipeline": ["zstd", "aes-256-gcm"],
    "steps": ["a:one", "b.c:two"],
    "faults": ["drop=0.01", "dup=0.02"],
    "ignore": ["remote_key", "*:ring.c:42"],
    "networks": ["a", "b"],
    "dcqcn": ["tuned", "rpg_time_reset=100"],
    "device": ["mlx5_0", "mlx5_1:2"],
    "seeds": ["127.0.0.1:1", "[::1]:2"],
    "etcd": ["127.0.0.1:1", "127.0.0.1:2"],
    "hosts": ["nqn.2026-12.local.a:one", "nqn.2026-12.local.a:two"],
    "listen": ["tcp://127.0.0.1:1", "rdma://127.0.0.1:2"],
    "transports": ["tcp", "udp"],
    "trusted_networks": ["10.0.0.0/24", "::1"],
    "trusted_users": ["root", "1000"],
    "pfc": ["3", "4"],
    "dscp_map": ["0-63=1", "3=3"],
    "weights": ["14", "14", "14", "15", "15", "14", "14", "0"],
    "sources": ["h1", "h2"],
    "settings": ["a.b=1", "a.c=2"],
    "gpu_options": ["--enforce-eager", "--seed=1"],
}
"""Values for each setting that takes several, by its last name."""


def _sections() -> Iterator[type[Any]]:
    """Every class in the source that declares a setting."""
    for path in sorted(path for each in PACKAGES for path in (ROOT / each).rglob("*.py")):
        if "= setting(" in (source := path.read_text()):
            name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removeprefix("proto.")
            module = importlib.import_module(name)
            classes = (each for each in ast.parse(source).body if isinstance(each, ast.ClassDef))
            yield from filter(is_dataclass, (getattr(module, each.name) for each in classes))


def _has_several(field: Field[Any]) -> bool:
    if "kvlane.setting" not in field.metadata or "path" in field.metadata:
        return False  # a section, or a short name with the declaration of its setting
    about = Setting.of(field)
    sounds_so = isinstance(field.default, str) and _SOUNDS_LIKE_SEVERAL.search(about.doc)
    return bool(isinstance(field.default, tuple) or about.separator or sounds_so)


SEVERAL = {
    f"{section.__name__}.{field.name}": field
    for section in _sections()
    for field in fields(section)
    if _has_several(field)
}


def _loaded(field: Field[Any], value: object) -> object:
    """Load one field, without its section's checks of combinations."""
    hint = tuple[str, ...] if isinstance(field.default, tuple) else str
    return config._convert(value, field, hint, "test", "")


def test_the_walk_finds_a_text_that_forgets_its_separator() -> None:
    @dataclass
    class Forgetful:
        colours: str = setting("", "Colours, such as red,green.")

    assert _has_several(*fields(Forgetful))
    assert {"NvmeConfig.directories", "ClusterConfig.seeds"} <= SEVERAL.keys()


@pytest.mark.parametrize("name", SEVERAL)
def test_a_list_means_the_same_as_the_separated_text(name: str) -> None:
    field = SEVERAL[name]
    about, values = Setting.of(field), VALUES[field.name]
    assert _loaded(field, values) == _loaded(field, (about.separator or ",").join(values))
    assert _loaded(field, []) == type(field.default)()
    assert "Takes a list" in about.facts(field.default)
    for wrong in [7], [None], [values]:
        with pytest.raises(ConfigError, match=field.name):
            _loaded(field, wrong)


@pytest.mark.parametrize("values", [["/a:b"], ["/a", ""]])
def test_a_directory_that_the_text_cannot_hold_is_refused(values: list[str]) -> None:
    with pytest.raises(ConfigError, match=r"nvme\.directories: "):
        load_text(AgentConfig, json.dumps({"nvme": {"directories": values}}), "agent.yaml")


def test_a_file_with_lists_is_shown_as_a_file_that_loads_the_same() -> None:
    text = "nvme:\n  directories:\n    - /a\n    - /b\ntenants: {a: {pipeline: [int8, zstd]}}"
    loaded = load_text(AgentConfig, text, "agent.yaml")
    assert (loaded.nvme.directories, loaded.tenants["a"].pipeline) == ("/a:/b", "int8,zstd")
    assert load_text(AgentConfig, render(loaded), "shown") == loaded


@pytest.mark.parametrize(
    "words",
    [
        ["--nvme=[/a, /b]"],
        ["--set=nvme.directories=[/a,/b]"],
        [*emulate_arguments(parse_emulated("emulated:?nvme=[/a,/b]"))],
        [*emulate_arguments(parse_emulated("emulated:?nvme.directories=[/a,/b]"))],
    ],
)
def test_flags_and_targets_take_a_list(words: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    started = []
    monkeypatch.setattr(emulate, "run_command", lambda load, **_: started.append(load()))
    CliRunner().invoke(emulate.emulate, words, catch_exceptions=False)
    assert [each.nvme.directories for each in started] == ["/a:/b"]


def test_the_driver_and_the_engines_take_lists() -> None:
    targets, steps = ["a:1", "b:2"], ["int8", "zstd"]
    assert read_arguments(targets, None, b"", None).target == "a:1,b:2"
    assert is_cluster(["cluster://a:1", "b:2"])
    assert DriverConfig(pipeline=steps) == DriverConfig(pipeline="int8,zstd")
    listed = EngineSettings.from_mapping({"target": targets, "pipeline": steps})
    assert listed == EngineSettings.from_mapping({"target": "a:1,b:2", "pipeline": "int8,zstd"})
