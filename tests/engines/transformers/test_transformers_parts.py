"""``PromptCache`` refuses a transformers or a torch that lacks one of the private parts."""

from __future__ import annotations

import pytest
import torch
from transformers import LlamaConfig

from host_driver.integrations.private_parts.transformers import TransformersPart
from host_driver.integrations.transformers import PromptCache
from tests.engines.removed_parts import each_part, refused_without

CONFIG = LlamaConfig()


@each_part(TransformersPart)
def test_a_release_without_a_part_is_refused_by_name(part: TransformersPart) -> None:
    with refused_without(part):
        PromptCache("127.0.0.1:1", CONFIG, weights_version="1")


def test_a_constructor_that_a_library_has_replaced_hides_no_part(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(TransformersPart.HOOKS.owner(), "__init__", lambda _: None)
    assert TransformersPart.HOOKS.owner() is torch.nn.Module
