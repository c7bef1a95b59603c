"""Follows the calls with which users control a running engine. vLLM tells a connector none."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from host_driver.integrations.private_parts.vllm import VllmPart
from host_driver.integrations.vllm.patches.calling_engine import CallingEngine

_FREQUENT_CALLS = ("flush_aux_output", "release_late_interaction_query_cache")
"""Calls to the workers that vLLM makes while it serves. They change no weights."""


def follow_weights(
    engine: CallingEngine, on_doubt: Callable[[], None], on_reset: Callable[[], None]
) -> None:
    """Report the events after which the weights may have changed.

    ``on_doubt`` follows a pause, and a call to the workers such as ``update_weights``. In the
    user's own process, which can write to the model unseen, it also follows each idle time.
    ``on_reset`` follows a reset of vLLM's own cache, also one that failed or left the connector
    out.
    """
    scheduler, core = engine.scheduler, engine.core

    def before_new_state(pause_state: int) -> None:
        if scheduler.pause_state and not pause_state:
            on_doubt()

    def after_call(method: object, *_: object, **__: object) -> None:
        if method not in _FREQUENT_CALLS:
            on_doubt()

    def before_request(*_: object, **__: object) -> None:
        if not scheduler.has_unfinished_requests():
            on_doubt()

    _follow(scheduler, VllmPart.SET_PAUSE, before=before_new_state)
    _follow(core, VllmPart.CALL_WORKERS, after=after_call)
    _follow(core, VllmPart.RESET, after=lambda *_, **__: on_reset())
    if engine.is_in_users_process:
        _follow(core, VllmPart.ADD_REQUEST, before=before_request)


def follow_adapters(engine: CallingEngine, on_load: Callable[[Any], None]) -> None:
    """Report each ``LoRARequest`` before the workers load it, and again afterwards."""

    def report(lora_request: Any) -> None:
        on_load(lora_request)

    _follow(engine.core, VllmPart.ADD_LORA, before=report, after=report)


def has_no_used_blocks(pool: Any) -> bool:
    """Whether a reset can have emptied a ``BlockPool``. Its null block is never free."""
    return bool(pool.get_num_free_blocks() == pool.num_gpu_blocks - 1)


def _follow(
    owner: Any,
    method: VllmPart,
    *,
    before: Callable[..., None] | None = None,
    after: Callable[..., None] | None = None,
) -> None:
    """Wrap one object's method. Both listeners get its arguments, ``after`` also if it raises."""

    def followed(original: Any, *args: Any, **kwargs: Any) -> Any:
        if before:
            before(*args, **kwargs)
        try:
            return original(*args, **kwargs)
        finally:
            if after:
                after(*args, **kwargs)

    method.wrap(followed, owner)
