"""Finds the experts that vLLM's load balancer (EPLB) moves."""

from __future__ import annotations

from typing import Any

from vllm.distributed import parallel_state

from host_driver.integrations.tensor_checksums import Experts, checksum_of


def moving_experts(model: Any) -> tuple[dict[str, Experts], str]:
    """Return a worker's experts by layer, and a checksum of the places of all ranks' experts."""
    layers, places = {}, []
    for name, module in model.named_modules():
        if hasattr(module, "get_expert_weights") and (slots := _slots_of(module)) is not None:
            layers[name] = Experts(_own_experts(slots), list(module.get_expert_weights()))
            places.append((name, slots))
    return layers, checksum_of(places).hex()


def _slots_of(module: Any) -> Any:
    """Return a table with a row for each expert: its slots, then -1. Without EPLB there is none."""
    return getattr(getattr(module, "eplb_state", None), "logical_to_physical_map", None)


def _own_experts(slots: Any) -> list[int]:
    ranks, is_used = parallel_state.get_ep_group(), slots >= 0
    by_slot = is_used.nonzero()[:, 0][slots[is_used].argsort()]
    return list(by_slot.view(ranks.world_size, -1)[ranks.rank_in_group].tolist())
