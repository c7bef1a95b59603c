"""Flushes a busy SGLang as an update of its weights does: running requests are computed anew.

All ranks call in the same pass, and decide only by what SGLang keeps equal among them.
"""

from __future__ import annotations

import logging
import time
from importlib import import_module
from typing import Any

_MOST_POLLS = 10_000
"""The wait for transfers is counted, because the ranks' clocks differ and each poll needs all."""
_POLL_EVERY_S = 0.001

_logger = logging.getLogger(__name__)


def has_stages() -> bool:
    """Whether the server has several pipeline stages."""
    return bool(import_module("sglang.srt.runtime_context").get_parallel().pp_size > 1)


def can_retract(scheduler: Any) -> bool:
    """Whether a pause frees all of the scheduler's pages, and harms no request."""
    if (
        # These have pages or batches in flight that only their own loops bring to an end.
        scheduler.disaggregation_mode.name != "NULL"
        or has_stages()
        or getattr(scheduler, "enable_pdmux", False)
        or scheduler.dllm_config is not None
        or scheduler.grammar_manager.has_waiting_grammars()
        or _is_paused(scheduler)
    ):
        return False
    batches = filter(None, (scheduler.running_batch, scheduler.last_batch))
    # A retraction aborts a beam search, and drops the output of a prompt of embeddings.
    return all(
        request.beam_group is None and request.input_embeds is None
        for batch in batches
        for request in batch.reqs
    )


def retract_and_flush(scheduler: Any) -> bool:
    """Put the running requests back into the queue, and return whether the flush succeeded."""
    _logger.warning("kvlane: the agent's pages were cleared, so requests are computed anew")
    messages = import_module("sglang.srt.managers.io_struct")
    aborted = import_module("sglang.srt.mem_cache.base_prefix_cache").CacheRequestOutcome.ABORT
    tree = scheduler.tree_cache
    # A full queue would abort the retracted requests.
    limit, scheduler.max_queued_requests = scheduler.max_queued_requests, None
    scheduler.pause_generation(messages.PauseGenerationReqInput(mode="retract"))
    scheduler.max_queued_requests = limit
    for request in scheduler.waiting_queue:
        tree.finish(request.cache_request_handle, aborted)  # ends only its prefetch
    for _ in range(_MOST_POLLS):
        tree.check_hicache_events()
        if scheduler.is_fully_idle(ignore_waiting=True):
            break
        time.sleep(_POLL_EVERY_S)
    is_flushed = bool(scheduler.flush_cache(empty_cache=False))
    for request in scheduler.waiting_queue:
        scheduler._prefetch_kvcache(request)
    scheduler.continue_generation(messages.ContinueGenerationReqInput(torch_empty_cache=False))
    return is_flushed


def _is_paused(scheduler: Any) -> bool:
    state = getattr(scheduler, "pause_state", None)  # from SGLang 1.0.1 on
    return bool(scheduler._engine_paused if state is None else state.paused)
