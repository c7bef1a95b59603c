"""Shows whether the weights in a worker's memory have changed."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from host_driver.integrations.tensor_checksums import checksum_of
from host_driver.integrations.vllm.keys.epoch import private_epoch

_logger = logging.getLogger(__name__)


class Weights:
    """Compares a model's weights with those of the engine's start."""

    def __init__(self, get_model: Callable[[], Any]) -> None:
        self._get_model = get_model
        self._packed = _packed_layers(get_model())
        self._packing = b""
        """Stands for packed weights that were loaded after the start."""
        self._first = self._checksum()

    def change(self) -> bytes:
        """Return the checksum, or nothing for the weights of the start. It is random if unknown."""
        checksum = self._checksum()
        return b"" if checksum == self._first else checksum

    def _checksum(self) -> bytes:
        model = self._get_model()
        if (packed := _packed_layers(model)) != self._packed:
            self._packed, self._packing = packed, _unknown("vLLM has packed them anew")
        try:
            return checksum_of(model.state_dict().items()) + self._packing
        except (RuntimeError, TypeError, AttributeError) as error:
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
