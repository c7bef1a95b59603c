"""The checksums of all ranks' weights after an update. Two training runs may use the same versions.

The ranks exchange them through the store of their process group, so no rank waits for another.
An expert that EPLB moves counts by its number, wherever and however often it sits.
"""

from __future__ import annotations

import logging
import os
from hashlib import blake2b
from importlib import import_module
from typing import Any

import torch

from host_driver.integrations.private_parts.sglang import SglangPart
from host_driver.integrations.sglang.arguments import argument
from host_driver.integrations.tensor_checksums import Experts, checksums_by_expert

_NAME_BYTES = 16
_WEIGHTS_TAG = "weights"
"""SGLang's tag for the memory of weights, which it can release."""

_logger = logging.getLogger(__name__)


class RankChecksums:
    """Names the weights of a server by their bytes. All its ranks take part in each update."""

    def __init__(self) -> None:
        self.update = 0
        """The number of the last update that has begun."""
        self._own = self._joined = (0, "")
        """The number of an update, with this rank's checksum and with that of all ranks."""

    def begin(self) -> None:
        """Note that the weights are about to change."""
        self.update += 1

    def end(self, updater: Any) -> None:
        """Take the checksum of this rank's weights, and tell the other ranks."""
        self.update += 1
        checksum = ",".join(_checksums_in(updater))
        if (store := group_store()) is not None:
            store.set(_key_of(torch.distributed.get_rank()), f"{self.update} {checksum}")
        self._own = self.update, checksum

    def name(self) -> str | None:
        """Return "" before the first update, and None until all ranks have ended the last."""
        update, checksum = self._own
        if update != self.update:
            return None
        if self._joined[0] != update:
            if (checksums := _of_all_ranks(update, checksum)) is None:
                return None
            ranks = [each.split(",") for each in checksums]
            experts = sorted({expert for _, *own in ranks for expert in own})
            told = " ".join([*(fixed for fixed, *_ in ranks), *experts])
            name = blake2b(told.encode(), digest_size=_NAME_BYTES).hexdigest()
            self._joined = update, name
        return self._joined[1]


def group_store() -> Any:
    """Return the store that all ranks of this server share, or None without a process group."""
    distributed: Any = torch.distributed
    return distributed.group.WORLD.get_group_store() if distributed.is_initialized() else None


def _of_all_ranks(update: int, own: str) -> list[str] | None:
    if (store := group_store()) is None:
        return [own]
    keys = [_key_of(rank) for rank in range(torch.distributed.get_world_size())]
    if not store.check(keys):
        return None
    told = [bytes(store.get(key)).decode().split(maxsplit=1) for key in keys]
    is_complete = all(int(number) == update for number, _ in told)
    return [checksum for _, checksum in told] if is_complete else None


def _key_of(rank: int) -> str:
    return f"kvlane/weights/{rank}"


def _checksums_in(updater: Any) -> list[str]:
    """Read the weights of the model and its draft: those that stay, then each moving expert.

    The result is random if that fails.
    """
    if _WEIGHTS_TAG in updater.offload_tags:
        return [os.urandom(_NAME_BYTES).hex()]
    try:
        workers = [each for each in (updater.tp_worker, updater.draft_worker) if each is not None]
        models = [runner.model for each in workers for _, runner in each.weight_update_runners()]
        tensors = (named for model in models for named in model.state_dict().items())
        fixed, experts = checksums_by_expert(tensors, _moving_experts(models[0]))
        return [fixed.hex(), *map(" ".join, experts)]
    except (RuntimeError, TypeError, AttributeError, ValueError) as error:
        _logger.warning(
            "kvlane: the updated weights cannot be read (%s), so this server shares no pages; "
            "restart it from their files to share again",
            error,
        )
        return [os.urandom(_NAME_BYTES).hex()]


def _moving_experts(model: Any) -> dict[str, Experts]:
    if not argument("enable_eplb"):
        return {}
    places = SglangPart.EXPERT_PLACES.get()()
    rank = import_module("sglang.srt.runtime_context").get_parallel().moe_ep_rank
    by_rank = places.physical_to_logical_map_cpu.unflatten(1, (places.ep_size, -1))
    return {
        str(layer): Experts(by_rank[layer, rank].tolist(), tensors)
        for layer, tensors in model.routed_experts_weights_of_layer.items()
    }
