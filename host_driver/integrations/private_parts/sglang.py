"""The parts of SGLang that the storage checks when it starts in a server."""

from __future__ import annotations

import sys
from importlib.util import find_spec

from host_driver.integrations.private_parts.table import Part
from host_driver.integrations.releases import SGLANG

_SCHEDULER = "sglang.srt.managers.scheduler"
_EPLB = "sglang.srt.eplb.expert_location"
_FLUSHER = "sglang.srt.managers.scheduler_components.flush_wrapper"
_MESSAGES = "sglang.srt.managers.io_struct"
_TREE = "sglang.srt.mem_cache.base_prefix_cache"
_UNIFIED = "sglang.srt.mem_cache.unified_radix_cache"
_UPDATER = "sglang.srt.managers.scheduler_components.weight_updater"
_UPDATES = "SchedulerWeightUpdaterManager"


class SglangPart(Part):
    """The parts of SGLang, which tells a storage of neither flushes nor new weights."""

    # Classes that are looked for on the call stack.
    SCHEDULER = _SCHEDULER, "Scheduler", "to flush after a clear"
    TREE = _TREE, "BasePrefixCache", "to follow flushes"

    # Methods that are wrapped.
    POLL = _SCHEDULER, "Scheduler._poll_timeout_aborts", "to tell all ranks of a clear"
    PROCESS = _SCHEDULER, "Scheduler.process_input_requests", "to flush in all ranks at once"
    EXTEND_KEY = _SCHEDULER, "Scheduler._maybe_namespace_elastic_radix_cache", "to hide old pages"
    ANSWER = _SCHEDULER, "Scheduler.send_control_output", "to report a refused clear"
    RESET = _TREE, "BasePrefixCache.reset", "to follow flushes"
    CLEAR = _UNIFIED, "UnifiedRadixCache.clear_storage_backend", "to report a refused clear"
    PROBE = _FLUSHER, "SchedulerFlushWrapper.prepare_pp_probe", "to flush all stages", ">=1.0.1"
    BEGIN_UPDATE = _UPDATER, f"{_UPDATES}.begin_weight_update", "to follow updates"
    END_UPDATE = _UPDATER, f"{_UPDATES}.end_weight_update", "to check the new weights"
    FROM_DISK = _UPDATER, f"{_UPDATES}.update_weights_from_disk", "to check the new weights"
    FROM_IPC = _UPDATER, f"{_UPDATES}.update_weights_from_ipc", "to check the new weights"
    NEW_VERSION = _UPDATER, f"{_UPDATES}.record_weight_version_after_update", "to name weights"

    # Other names that are used only after a clear, or are read with a default.
    ABORT = _MESSAGES, "AbortReq", "to tell all ranks of a clear"
    CLEAR_ANSWER = _MESSAGES, "ClearHiCacheReqOutput", "to report a refused clear"
    EXPERT_PLACES = _EPLB, "get_global_expert_location_metadata", "to find the experts that move"
    EXPERT_SLOTS = _EPLB, "ExpertLocationMetadata.physical_to_logical_map_cpu", "to name them"
    PREFETCH = _SCHEDULER, "Scheduler._prefetch_kvcache", "to load again after a flush"
    PAUSE_STATE = _SCHEDULER, "Scheduler.pause_state", "to keep a user's pause", ">=1.0.1"
    IS_PAUSED = _SCHEDULER, "Scheduler._engine_paused", "to keep a user's pause", "<1.0.1"
    MULTIPLEXES = _SCHEDULER, "Scheduler.enable_pdmux", "to retract only where it may", "<1.0.1"


def is_server() -> bool:
    """Whether a server runs in this process. Others cannot import its modules without a GPU."""
    if _SCHEDULER in sys.modules:
        return True
    if find_spec(_SCHEDULER) is None:
        raise SGLANG.misfit(f"it lacks {_SCHEDULER}, by which kvlane knows a server")
    return False
