"""Follows the calls with which users control a running engine. vLLM reports none to a connector.

Call each function while vLLM creates its scheduler. Without an engine among the callers, nothing is
followed.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from host_driver.integrations.callers import nearest_caller

_FREQUENT_CALLS = ("flush_aux_output", "release_late_interaction_query_cache")
"""Calls to the workers that vLLM makes while it serves. They change no weights."""


def follow_weights(on_doubt: Callable[[], None], on_reset: Callable[[], None]) -> None:
    """Report the events after which the weights may have changed.

    ``on_doubt`` follows a pause, and a call to the workers such as ``update_weights``. In the
    user's own process, which can write to the model unseen, it also follows each idle time.
    ``on_reset`` follows a reset of vLLM's own cache, also one that failed or left the connector
    out.
    """
    scheduler, core = nearest_caller("SchedulerInterface"), nearest_caller("EngineCore")

    def before_new_state(pause_state: int) -> None:
        if scheduler.pause_state and not pause_state:
            on_doubt()

    def after_call(method: object, *_: object, **__: object) -> None:
        if method not in _FREQUENT_CALLS:
            on_doubt()

    def before_request(*_: object, **__: object) -> None:
        if not scheduler.has_unfinished_requests():
            on_doubt()

    if scheduler is not None:
        _follow(scheduler, "set_pause_state", before=before_new_state)
    if core is not None:
        _follow(core, "collective_rpc", after=after_call)
        _follow(core, "reset_prefix_cache", after=lambda *_, **__: on_reset())
        if nearest_caller("InprocClient") is not None:
            _follow(core, "add_request", before=before_request)


def follow_adapters(on_load: Callable[[Any], None]) -> None:
    """Report each ``LoRARequest`` before the workers load it, and again afterwards."""

    def report(lora_request: Any) -> None:
        on_load(lora_request)

    if (core := nearest_caller("EngineCore")) is not None:
        _follow(core, "add_lora", before=report, after=report)


def has_no_used_blocks(pool: Any) -> bool:
    """Whether a reset can have emptied a ``BlockPool``. Its null block is never free."""
    return bool(pool.get_num_free_blocks() == pool.num_gpu_blocks - 1)


def _follow(
    owner: Any,
    name: str,
    *,
    before: Callable[..., None] | None = None,
    after: Callable[..., None] | None = None,
) -> None:
    """Wrap one object's method. Both listeners get its arguments, ``after`` also if it raises."""
    original = getattr(owner, name)

    @wraps(original)  # vLLM decodes a client's arguments by the signature
    def followed(*args: Any, **kwargs: Any) -> Any:
        if before:
            before(*args, **kwargs)
        try:
            return original(*args, **kwargs)
        finally:
            if after:
                after(*args, **kwargs)

    setattr(owner, name, followed)
