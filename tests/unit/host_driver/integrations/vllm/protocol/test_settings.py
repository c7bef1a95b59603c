"""Parsing and validation of ``kv_connector_extra_config``."""

from __future__ import annotations

from typing import Any

import pytest

from host_driver.integrations.vllm.protocol.settings import ConnectorSettings
from kvlane.errors import ConfigError


def test_settings_reach_the_driver() -> None:
    settings = ConnectorSettings.from_mapping(
        {"target": "there:1", "deadline_ms": 500, "driver": {"verify_checksums": True}}
    )
    assert settings.deadline_ms == 500
    assert settings.driver.verify_checksums


@pytest.mark.parametrize(
    ("values", "named"),
    [
        ({}, "target"),
        ({"target": "there:1", "tarjet": 1}, "tarjet"),
        ({"target": "there:1", "driver": {"colour": 1}}, "colour"),
        ({"target": "there:1", "deadline_ms": 0}, "deadline_ms"),
        ({"target": "there:1", "driver": {"operation_timeout_ms": 9}}, "deadline_ms"),
    ],
)
def test_what_cannot_be_used_is_named(values: dict[str, Any], named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        ConnectorSettings.from_mapping(values)
