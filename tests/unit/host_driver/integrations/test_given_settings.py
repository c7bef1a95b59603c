"""Every engine takes the common settings, and hands the same ones to the driver."""

from __future__ import annotations

import traceback
from dataclasses import fields
from pathlib import Path
from typing import Any

import pytest

from host_driver import DriverConfig
from host_driver.integrations.given_settings import EngineSettings
from host_driver.integrations.lmcache.settings import AdapterSettings
from host_driver.integrations.sglang.settings import HiCacheSettings
from host_driver.integrations.vllm.protocol.settings import ConnectorSettings
from kvlane.errors import ConfigError
from tests.support.repository import ROOT

every_engine = pytest.mark.parametrize(
    "engine", [AdapterSettings, ConnectorSettings, HiCacheSettings]
)
ON_A_DEVICE = {"verbs": "pyverbs", "device_options": {"device": "mlx5_0", "traffic_class": 104}}
SALT = "black pepper é"
BESIDE = {
    "pipeline": "int8",
    "tls_directory": "certificates",
    "data_path": "psp",
    "service_class": "realtime",
    "verify_checksums": True,
}


@every_engine
@pytest.mark.parametrize(
    "values",
    [
        {**BESIDE, "driver": ON_A_DEVICE},
        {"driver": ON_A_DEVICE | BESIDE},
        {**BESIDE, "driver": ON_A_DEVICE | BESIDE},
        {**BESIDE, "driver": DriverConfig(**ON_A_DEVICE)},
    ],
)
def test_settings_reach_the_driver_from_either_place(engine: Any, values: dict[str, Any]) -> None:
    settings = engine.from_mapping({"target": "there:1", "weights_version": "1", **values})
    assert settings.driver == DriverConfig(**ON_A_DEVICE, **BESIDE)


@every_engine
@pytest.mark.parametrize(
    ("values", "told"),
    [
        ({"driver": "pcie"}, "driver of .* is 'pcie'; write a mapping"),
        ({"deadline_ms": "2s"}, "deadline_ms must be positive, not '2s'"),
        ({"salt": 1234}, "salt must be a text"),
        ({"verify_checksums": "no"}, "verify_checksums must be True or False"),
        ({"service_class": "realtime", "driver": {"service_class": "background"}}, "set only one"),
        ({"verify_checksums": False, "driver": {"verify_checksums": True}}, "set only one"),
        ({"tls_directory": "a", "driver": {"tls_directory": "b"}}, "set only one"),
    ],
)
def test_a_wrong_setting_is_named(engine: Any, values: dict[str, Any], told: str) -> None:
    with pytest.raises(ConfigError, match=told):
        engine.from_mapping({"target": "there:1", **values})


@every_engine
@pytest.mark.parametrize("form", ["{}", "{}\n", "{}\r\n", "\ufeff{}\r\n\r\n", "\n {} \n \n"])
def test_a_file_gives_the_salt_whatever_editor_wrote_it(
    engine: Any, form: str, tmp_path: Path
) -> None:
    (file := tmp_path / "salt").write_bytes(form.format(SALT).encode())
    values = {"target": "there:1", "weights_version": "1", "salt_file": str(file)}
    settings = engine.from_mapping(values)
    assert settings.salt == SALT
    assert SALT not in repr(settings)


@every_engine
@pytest.mark.parametrize(
    ("content", "values", "told"),
    [
        (b"", {}, "salt_file is empty"),
        (b"\xef\xbb\xbf \r\n", {}, "salt_file is empty"),
        (SALT.encode("utf-16"), {}, "not UTF-8"),
        (SALT.encode(), {"salt": SALT}, "both set"),
        (b"", {"salt_file": SALT}, "cannot be read .No such file"),
        (b"", {"salt_file": "-"}, "cannot be read .No such file"),
        (b"", {"salt_file": "."}, "cannot be read .Is a directory"),
        (b"", {"salt_file": [SALT]}, "must be a path"),
        (b"", {"salt_file": None}, "must be a path"),
    ],
)
def test_a_wrong_salt_file_is_refused_without_showing_the_salt(
    engine: Any, content: bytes, values: dict[str, Any], told: str, tmp_path: Path
) -> None:
    (file := tmp_path / "salt").write_bytes(content)
    with pytest.raises(ConfigError, match=told) as refusal:
        engine.from_mapping({"target": "there:1", "salt_file": str(file), **values})
    assert SALT not in "".join(traceback.format_exception(refusal.value))


def test_sglangs_own_names_are_left_to_it() -> None:
    values = {"target": "there:1", "backend_name": "kvlane", "interface_v1": 1}
    assert HiCacheSettings.from_mapping(values) == HiCacheSettings(target="there:1")
    with pytest.raises(ConfigError, match="has no 'backend_name'"):
        AdapterSettings.from_mapping(values)


def test_the_manual_lists_the_common_settings() -> None:
    common = (ROOT / "docs/engines.md").read_text().partition("\n## vLLM")[0]
    assert [each.name for each in fields(EngineSettings) if f"`{each.name}`" not in common] == []
