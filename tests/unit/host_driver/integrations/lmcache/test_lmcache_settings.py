"""``adapter_params`` are validated, and different ones give different namespaces."""

from __future__ import annotations

from typing import Any

import pytest

from host_driver.integrations.lmcache.settings import AdapterSettings
from kvlane.errors import ConfigError


@pytest.mark.parametrize(
    ("params", "named"),
    [
        ({}, "target"),
        ({"target": "a:1", "tarpit": 1}, "tarpit"),
        ({"target": "a:1", "driver": {"depth": 1}}, "depth"),
        ({"target": "a:1", "connections": 0}, "connections"),
        ({"target": "a:1", "max_capacity_gb": -1}, "max_capacity_gb"),
        ({"target": "a:1"}, "weights_version"),
        ({"target": "a:1", "weights_version": " "}, "weights_version"),
        ({"target": "a:1", "weights_version": None}, "weights_version"),
    ],
)
def test_what_cannot_be_used_is_named(params: dict[str, Any], named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        AdapterSettings.from_mapping(params)


@pytest.mark.parametrize("field", ["weights_version", "kv_dtype", "layout"])
def test_what_keys_do_not_name_has_namespaces_of_its_own(field: str) -> None:  # 3, 4, 6 and 28
    given = {"target": "a:1", "weights_version": "1"}
    plain = AdapterSettings.from_mapping(given).namespace
    other = AdapterSettings.from_mapping(given | {field: "other"}).namespace
    assert plain.name != other.name
