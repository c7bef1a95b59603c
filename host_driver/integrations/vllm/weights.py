"""A checksum of the weights in a worker's memory, which shows whether they have changed.

It reads every byte, on the device. Samples would miss a change of few weights, and a copy to the
host would take too long.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from hashlib import blake2b
from typing import Any

import torch

from host_driver.integrations.vllm.epoch import private_epoch

_CHUNK_ELEMENTS = 1 << 20
"""The sum of a chunk takes 24 bytes of the device's memory for each element."""
_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int32}
"""The type in which the elements of each size are read."""

_logger = logging.getLogger(__name__)


class Weights:
    """Compares a model's weights with those of the engine's start."""

    def __init__(self, get_model: Callable[[], Any] | None) -> None:
        """Without ``get_model``, the weights always count as changed."""
        self._get_model = get_model
        self._packed = _packed_layers(get_model()) if get_model else []
        self._packing = b""
        """Stands for packed weights that were loaded after the start."""
        self._first = self._checksum()

    def change(self) -> bytes:
        """Return the checksum, or nothing for the weights of the start. It is random if unknown."""
        checksum = self._checksum()
        return b"" if checksum == self._first else checksum

    def _checksum(self) -> bytes:
        if self._get_model is None:
            return _unknown("vLLM's model was not found")
        model = self._get_model()
        if (packed := _packed_layers(model)) != self._packed:
            self._packed, self._packing = packed, _unknown("vLLM has packed them anew")
        try:
            return checksum_of(model) + self._packing
        except (RuntimeError, KeyError, AttributeError) as error:
            return _unknown(error)


def change_in(worker: Any) -> bytes:
    """Run in a worker: ``Weights.change`` since the first call."""
    if (weights := getattr(worker, "kvlane_weights", None)) is None:
        worker.kvlane_weights = Weights(worker.get_model)
        return b""
    return bytes(weights.change())


def _unknown(cause: object) -> bytes:
    _logger.warning(
        "kvlane: the weights cannot be checked (%s), so this engine shares no blocks once they "
        "may have changed; restart it to share again",
        cause,
    )
    return private_epoch()


def checksum_of(model: Any) -> bytes:
    """Hash the names and bytes of a model's parameters and persistent buffers."""
    hasher = blake2b(digest_size=16)
    factors: dict[torch.device, torch.Tensor] = {}
    for name, tensor in model.state_dict().items():
        if tensor.device not in factors:
            factors[tensor.device] = _factors().to(tensor.device)
        own = factors[tensor.device]
        sums = [(chunk * own[: len(chunk)]).sum() for chunk in _chunks(tensor)]
        hasher.update(repr((name, torch.stack(sums).tolist())).encode())
    return hasher.digest()


def _factors() -> torch.Tensor:
    """Odd numbers that every engine draws alike. Sums of products wrap around at 64 bits."""
    generator = torch.Generator(device="cpu").manual_seed(0)
    drawn = torch.randint(1 << 62, (_CHUNK_ELEMENTS,), generator=generator, device="cpu")
    return drawn * 2 + 1


def _chunks(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    # In the order of its memory, a transposed tensor needs no copy.
    axes = sorted(range(tensor.ndim), key=tensor.stride, reverse=True)
    flat = tensor.permute(axes).contiguous().view(-1)
    yield from flat.view(_INTEGERS[tensor.element_size()]).split(_CHUNK_ELEMENTS)


def _packed_layers(model: Any) -> list[Any]:
    """Return the functions of the layers that have an empty parameter.

    vLLM's CPU kernels keep such a layer's weights out of reach, in a function that each load of
    weights replaces.
    """
    return [
        value
        for module in model.modules()
        if any(not each.numel() for each in module.parameters(recurse=False))
        for value in vars(module).values()
        if callable(value)
    ]
