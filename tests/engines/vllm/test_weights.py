"""The checksum of a worker's weights shows every change, and is equal for equal weights."""

from __future__ import annotations

import copy

import pytest
import torch

from host_driver.integrations import tensor_checksums
from host_driver.integrations.vllm.keys.weights import Weights

TYPES = [torch.uint8, torch.float8_e4m3fn, torch.bfloat16, torch.float32, torch.int64]


def model_of(dtype):
    model = torch.nn.Module()
    octets = torch.randint(256, (5, 3 * dtype.itemsize), dtype=torch.uint8)
    model.weight = torch.nn.Parameter(octets.view(dtype).t(), requires_grad=False)
    model.unused = torch.nn.Parameter(torch.empty(0))
    model.register_buffer("scale", torch.tensor(1.0))
    return model, octets.view(-1)


@pytest.mark.parametrize("dtype", TYPES, ids=str)
def test_every_changed_bit_changes_the_checksum(dtype, monkeypatch):
    monkeypatch.setattr(tensor_checksums, "_ROW_WORDS", 2)
    model, octets = model_of(dtype)
    watched, seen = Weights(lambda: model), {b""}
    for bit in range(8 * len(octets)):
        octets[bit // 8] ^= 1 << bit % 8
        seen.add(watched.change())
        octets[bit // 8] ^= 1 << bit % 8
    assert len(seen) == 1 + 8 * len(octets)
    assert watched.change() == b""


def test_replicas_agree_on_equal_changes():
    first, _ = model_of(torch.bfloat16)
    models = first, copy.deepcopy(first)
    watched = [Weights(lambda model=model: model) for model in models]
    for model in models:
        model.scale += 1
    assert watched[0].change() == watched[1].change() != b""


def test_swapped_weights_change_the_checksum():
    model, octets = model_of(torch.uint8)
    octets[:2] = torch.tensor([1, 2])
    watched = Weights(lambda: model)
    octets[:2] = torch.tensor([2, 1])
    assert watched.change()


def test_weights_that_were_packed_anew_are_shared_with_no_engine():
    model, _ = model_of(torch.float32)
    model.multiply = lambda: "first"
    watched = Weights(lambda: model)
    assert watched.change() == b""
    other = Weights(lambda: model)
    model.multiply = lambda: "second"
    second = watched.change()
    assert watched.change() == second
    model.multiply = lambda: "third"
    assert len({b"", second, watched.change(), other.change()}) == 4


def test_weights_out_of_reach_count_as_changed():
    unreadable = torch.nn.Linear(2, 2, device="meta")
    watched = Weights(lambda: unreadable)
    assert len({b"", watched.change(), watched.change()}) == 3
