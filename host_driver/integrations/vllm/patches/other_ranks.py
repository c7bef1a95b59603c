"""Connects the check of a server's weights to vLLM's core, which a connector is not told about."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from host_driver.integrations.private_parts.vllm import VllmPart
from host_driver.integrations.vllm.keys.server_weights import DataParallelWeights, ServerWeights
from host_driver.integrations.vllm.keys.weights import parts_in
from host_driver.integrations.vllm.patches.calling_engine import CallingEngine
from host_driver.integrations.vllm.patches.control_calls import follow_weights
from kvlane.errors import ConfigError


def has_foreign_experts(config: Any) -> bool:
    """Whether a worker's own checksum says too little: experts move, or lie with other engines."""
    return _has_peers(config) or bool(config.parallel_config.enable_eplb)


def follow_server(
    engine: CallingEngine, config: Any, on_doubt: Callable[[], None]
) -> ServerWeights:
    """Return the server's weights. ``on_doubt`` follows an event of any data-parallel rank."""
    core, parallel = engine.core, config.parallel_config
    ask = partial(core.model_executor.collective_rpc, parts_in)
    if not _has_peers(config):
        return ServerWeights(ask)
    if getattr(core, "dp_store", None) is None:
        raise ConfigError(
            "these data-parallel ranks share a model's experts, but have no store through which "
            "kvlane could check their weights; let vLLM start a process for each rank's engine, "
            "as vllm serve does"
        )

    def peers() -> tuple[Any, int]:
        return core.dp_store, parallel.data_parallel_size

    weights = DataParallelWeights(ask, parallel.data_parallel_rank, peers, on_doubt)

    def schedule(original: Any, *args: Any, **kwargs: Any) -> Any:
        weights.poll()
        output = original(*args, **kwargs)
        if output.total_num_scheduled_tokens:
            weights.publish()
        return output

    def run_dummy_batch(original: Any, *args: Any, **kwargs: Any) -> Any:
        weights.poll()
        weights.publish()
        return original(*args, **kwargs)

    follow_weights(engine, weights.note_event, weights.note_event)
    VllmPart.SCHEDULE.wrap(schedule, engine.scheduler)
    VllmPart.DUMMY_BATCH.wrap(run_dummy_batch, core)
    return weights


def _has_peers(config: Any) -> bool:
    """Without expert parallelism too, vLLM divides the experts among the data-parallel ranks."""
    return bool(config.parallel_config.data_parallel_size > 1 and config.model_config.is_moe)
