"""``PromptCache`` stores no NaN and no infinity."""

from __future__ import annotations

from contextlib import closing

import pytest
import torch
from transformers import DynamicCache

from host_driver.emulated import EmulatedOptions
from host_driver.integrations.transformers import PromptCache
from host_driver.integrations.transformers.tensors import tensors_of
from tests.engines.hybrid_models import FORMS, make_hybrid
from tests.engines.make_model import make_model
from tests.support.driver.driver_calls import start_agent

IDS = torch.arange(70)[None]


@pytest.fixture(scope="module")
def agent():
    with closing(start_agent(EmulatedOptions(capacity=64 << 20))) as running:
        yield running


def computed(model):
    cache = DynamicCache(config=model.config)
    with torch.no_grad():
        model(IDS, cache=cache)
    return cache


@pytest.mark.parametrize(("token", "value"), [(0, "nan"), (31, "inf"), (48, "-inf")])
def test_a_save_ends_before_the_block_with_a_nonfinite_value(agent, token, value):
    model = make_model(257)
    with PromptCache(agent.control, model, salt=value) as prompts:
        sick = computed(model)
        sick.layers[-1].values[0, -1, token, -1] = float(value)
        assert prompts.save(sick, IDS) == prompts.load(IDS).tokens == token // 16 * 16
        assert prompts.nonfinite.blocks == 4 - token // 16
        assert prompts.save(computed(model), IDS) == 64


@pytest.mark.parametrize("name", FORMS)
def test_a_snapshot_with_nan_in_any_tensor_is_not_stored(agent, name):
    model = make_hybrid(name)
    with PromptCache(agent.control, model) as prompts:
        cache = computed(model)
        for tensor in tensors_of(cache).values():
            last = (-1,) * tensor.ndim
            right, tensor[last] = tensor[last].clone(), torch.nan
            assert prompts.save(cache, IDS) == 0
            tensor[last] = right
        assert prompts.nonfinite.blocks
        assert prompts.save(cache, IDS) == 70
