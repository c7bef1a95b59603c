"""Shows whether the weights in a worker's memory have changed."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any, NamedTuple

from host_driver.integrations.tensor_checksums import checksums_by_expert
from host_driver.integrations.vllm.keys.epoch import private_epoch
from host_driver.integrations.vllm.keys.experts import moving_experts

_logger = logging.getLogger(__name__)


class WeightParts(NamedTuple):
    """The checksums of one worker's weights."""

    fixed: str
    """That of all weights that stay in their place."""
    experts: list[tuple[str, str]]
    """The name and the checksum of each expert that may move."""
    placement: str


class Weights:
    """Compares a model's weights with those of the engine's start."""

    def __init__(self, get_model: Callable[[], Any]) -> None:
        self._get_model = get_model
        self._packed = _packed_layers(get_model())
        self._packing = b""
        """Stands for packed weights that were loaded after the start."""
        self.first = self.parts()

    def change(self) -> bytes:
        """Return the checksum, or nothing for the weights of the start. It is random if unknown."""
        parts = self.parts()
        return b"" if parts == self.first else repr(parts).encode()

    def parts(self) -> WeightParts:
        """Take the checksums. Those of weights that cannot be read are random."""
        model = self._get_model()
        if (packed := _packed_layers(model)) != self._packed:
            self._packed, self._packing = packed, _unknown("vLLM has packed them anew")
        try:
            layers, placement = moving_experts(model)
            fixed, experts = checksums_by_expert(model.state_dict().items(), layers)
            return WeightParts((fixed + self._packing).hex(), experts, placement)
        except (RuntimeError, TypeError, AttributeError, ValueError) as error:
            return WeightParts(_unknown(error).hex(), [], "")


def parts_in(worker: Any) -> WeightParts:
    """Run in a worker: check its weights."""
    weights: Weights | None = getattr(worker, "kvlane_weights", None)
    if weights is None:
        weights = worker.kvlane_weights = Weights(worker.get_model)
        return weights.first
    return weights.parts()


def _unknown(cause: object) -> bytes:
    _logger.warning(
        "kvlane: the weights cannot be checked (%s), so this engine shares no blocks once they "
        "may have changed; restart it to share again",
        cause,
    )
    return private_epoch()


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
