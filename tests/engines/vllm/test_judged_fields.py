"""Each setting of vLLM has been judged for whether it changes a block's bytes."""

from __future__ import annotations

import inspect
from collections import Counter

from vllm.model_executor.models.config import MODELS_CONFIG_MAP

from host_driver.integrations.vllm.keys.cacheable import NOT_CAUSAL
from tests.engines.vllm.vllm_fields import VERDICTS_FILE, installed_fields, verdicts

CAUSAL_WITHOUT_PREFIX_CACHE = {"Qwen3_5ForSlotDecision"}
"""vLLM turns its cache off where a kernel keeps no states; the connector then refuses to start."""


def unjudged(installed, judged):
    return sorted(
        f"{kind}.{name}"
        for kind, names in installed.items()
        for name in names.difference(*judged.get(kind, {}).values())
    )


def test_each_field_of_this_release_has_a_verdict():
    new = unjudged(installed_fields(), verdicts())
    assert not new, f"find out whether these change the KV, and add them to {VERDICTS_FILE.name}"


def test_control_a_new_field_and_a_new_class_are_reported():
    installed = installed_fields()
    installed["CacheConfig"].add("rotate_keys")
    installed["SteeringConfig"] = {"vector"}
    assert unjudged(installed, verdicts()) == ["CacheConfig.rotate_keys", "SteeringConfig.vector"]


def test_no_field_has_two_verdicts():
    counts = Counter(
        (kind, name)
        for kind, judged in verdicts().items()
        for names in judged.values()
        for name in names
    )
    assert [field for field, count in counts.items() if count > 1] == []


def test_each_model_that_turns_the_prefix_cache_off_has_a_verdict():
    turning_off = {
        name
        for name, hook in MODELS_CONFIG_MAP.items()
        if "enable_prefix_caching = False" in inspect.getsource(hook)
    }
    assert turning_off
    assert turning_off <= {*NOT_CAUSAL, *CAUSAL_WITHOUT_PREFIX_CACHE}
