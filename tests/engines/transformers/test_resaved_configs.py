"""``kvlane size`` reads a configuration alike after transformers has saved it in its own words."""

from __future__ import annotations

import json

import pytest
from transformers import CONFIG_MAPPING

from tests.support.engines import model_configs as models


@pytest.mark.parametrize(
    "name",
    [
        "DEEPSEEK_V32",
        "DEEPSEEK_V4_FLASH",
        "GLM_52",
        "GLM_53_FLASH",
        "KIMI_K3",
        "LLAMA_4",
        "GEMMA4_26B",
        "MINIMAX_M3",
        "MIMO_V2",
        "STEP_37",
        "NEMOTRON_ULTRA",
    ],
)
def test_a_saved_configuration_keeps_its_blocks(name: str) -> None:
    config = getattr(models, name)
    fields = {field: value for field, value in config.items() if value is not None}
    saved = json.loads(CONFIG_MAPPING[fields.pop("model_type")](**fields).to_json_string())
    found, expected = (models.sized(each, "--capacity=64GiB") for each in (saved, config))
    assert found["stored"] == expected["stored"]
