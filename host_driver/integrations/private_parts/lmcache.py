"""The parts of LMCache that kvlane checks: in its server, and in a vLLM in front of it."""

from __future__ import annotations

from host_driver.integrations.private_parts.table import Part

_ADAPTER = "lmcache.v1.distributed.l2_adapters.base"
_CONFIG = "lmcache.v1.distributed.l2_adapters.config"
_CONNECTOR = "lmcache.integration.vllm.lmcache_mp_connector"
_CONTEXT = "lmcache.v1.multiprocess.engine_context"
_LAZY = "lmcache.integration.vllm.lazy_offload_manager"
_MANAGEMENT = "lmcache.v1.multiprocess.modules.management"
_MANAGER = "lmcache.v1.distributed.storage_manager"
_MEMORY = "lmcache.v1.distributed.l1_manager"
_TRACKER = "lmcache.integration.vllm.lmcache_mp_metadata"


class LmcachePart(Part):
    """The parts of LMCache's server, which gives an adapter no access to its memory."""

    # Classes that are looked for on the call stack.
    CONFIG = _CONFIG, "L2AdapterConfigBase", "to refuse a serialiser"
    MANAGER = _MANAGER, "StorageManager", "to empty the memory after a clear"
    SERVER = _CONTEXT, "MPCacheServerContext", "to tell engines of a clear"

    # Methods that are wrapped.
    LOOK_UP = _MANAGER, "StorageManager.submit_prefetch_task", "to hide cleared objects"
    RESERVE = _MANAGER, "StorageManager.reserve_write", "to keep cleared objects out"
    FEATURES = _MANAGEMENT, "ManagementModule.get_experimental", "to tell engines of a clear"
    RESOLVE = _CONTEXT, "MPCacheServerContext.resolve_obj_keys", "to see when a request began"

    # Methods of the adapter's base class.
    STORED = _ADAPTER, "L2AdapterInterface._notify_keys_stored", "to have its usage counted"
    ACCESSED = _ADAPTER, "L2AdapterInterface._notify_keys_accessed", "to have its hits counted"
    DELETED = _ADAPTER, "L2AdapterInterface._notify_keys_deleted", "to have its usage counted"

    # Other names that are used only after a clear, or are read with a default.
    CLEAR = _MANAGER, "StorageManager.clear", "to empty the memory after a clear"
    DELETE = _MANAGER, "StorageManager.delete_l1_keys", "to delete cleared objects that were in use"
    MEMORIES = _MANAGER, "StorageManager._l1_managers_by_id", "to find objects in use"
    LOCK = _MEMORY, "DramL1Manager._lock", "to find objects in use", ">=0.5.7"
    OBJECTS = _MEMORY, "DramL1Manager._objects", "to find objects being read", ">=0.5.7"
    STAGING = _MEMORY, "DramL1Manager._staging", "to find objects being written", ">=0.5.7"
    SERIALISER = _CONFIG, "L2AdapterConfigBase.serde_config", "to refuse a serialiser"


class LmcacheConnectorPart(Part):
    """The parts of LMCache's connector that the plugin for vLLM uses. Their modules import vLLM."""

    # Functions that are wrapped.
    BIND = _CONNECTOR, "LMCacheMPConnector.bind_gpu_block_pool", "to join the scheduler"
    SHUT_DOWN = _CONNECTOR, "LMCacheMPConnector.shutdown", "to end its thread"
    TRACK = _CONNECTOR, "LMCacheMPConnector._get_or_create_request_tracker", "to mark requests"
    MERGE = _LAZY, "_coalesce_store_metadata", "to keep the marks of merged stores"
    NEW_TRACKER = _TRACKER, "LMCacheMPRequestTracker.__init__", "to keep LoRA adapters apart"

    # Attributes that kvlane sets, and that a release must go on reading.
    HASHED_IDS = _TRACKER, "LMCacheMPRequestTracker.mm_adjusted_prompt_ids", "to name an adapter"
    SETTINGS = _TRACKER, "LMCacheMPRequestTracker.request_configs", "to mark requests"
