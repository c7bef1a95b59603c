"""The parts of vLLM that the connector and the tier check when they start."""

from __future__ import annotations

from host_driver.integrations.private_parts.table import Part

_CONFIG = "vllm.config"
_CONNECTOR = "vllm.distributed.kv_transfer.kv_connector.v1.base"
_CORE = "vllm.v1.engine.core"
_LINEAR = "vllm.model_executor.layers.linear"
_MANAGER = "vllm.v1.core.kv_cache_manager"
_MULTI = "vllm.distributed.kv_transfer.kv_connector.v1.multi_connector"
_POOL = "vllm.v1.core.block_pool"
_RENDERER = "vllm.renderers.online_renderer"
_SCHEDULER = "vllm.v1.core.sched.interface"
_WORKER = "vllm.v1.worker.worker_base"


class VllmPart(Part):
    """What kvlane uses of vLLM, and of the torch below it, where no public hook serves."""

    # Classes that are looked for on the call stack.
    CONFIG = _CONFIG, "VllmConfig", "to note the model's files before their load"
    CORE = _CORE, "EngineCore", "to follow changes of the weights"
    IN_PROCESS = "vllm.v1.engine.core_client", "InprocClient", "to see who can write to the model"
    MULTI = _MULTI, "MultiConnector", "to know the other connectors"
    SCHEDULER = _SCHEDULER, "SchedulerInterface", "to follow pauses and clears"
    WORKER = _WORKER, "WorkerBase", "to check the model's weights"
    WORKER_WRAPPER = _WORKER, "WorkerWrapperBase", "to tell a worker from the core"

    # Functions that are wrapped.
    ADD_LORA = _CORE, "EngineCore.add_lora", "to name an adapter by the files that were loaded"
    ADD_REQUEST = _CORE, "EngineCore.add_request", "to check the weights after an idle time"
    CALL_WORKERS = _CORE, "EngineCore.collective_rpc", "to check the weights after an update"
    RESET = _CORE, "EngineCore.reset_prefix_cache", "to check the weights after a reset"
    SET_PAUSE = _SCHEDULER, "SchedulerInterface.set_pause_state", "to check the weights after it"
    SCHEDULE = _SCHEDULER, "SchedulerInterface.schedule", "to follow a clear before a step"
    ALLOCATE = _MANAGER, "KVCacheManager.allocate_slots", "to see hits of doubtful blocks"
    CACHE_FULL = _POOL, "BlockPool.cache_full_blocks", "to keep cleared blocks out"
    CACHE_PARTIAL = _POOL, "BlockPool.cache_partial_block", "to keep cleared blocks out"
    CONFIGURE = "vllm.engine.arg_utils", "EngineArgs.create_engine_config", "to note the files"
    LOAD_PLUGINS = "vllm.plugins", "load_general_plugins", "to note the files in each process"
    OPEN_EMBEDDINGS = _CONFIG, "VllmConfig._resolve_mm_embedding_inputs", "to keep them closed"

    # Names with an underscore.
    CACHE_CONFIG = _CONNECTOR, "KVConnectorBase_V1._kv_cache_config", "to find its own parents"
    ENGINE_CONFIG = _CONNECTOR, "KVConnectorBase_V1._vllm_config", "to read the settings"
    HIT_SOURCE = _CONNECTOR, "KVConnectorBase_V1._cache_hit_source", "to have its hits counted"
    PLAN = _CONNECTOR, "KVConnectorBase_V1._get_connector_metadata", "to read a step's plan"
    TRANSFER_CONFIG = _CONNECTOR, "KVConnectorBase_V1._kv_transfer_config", "to know its siblings"
    STORAGE_AT = "torch._C", "_construct_storage_from_data_pointer", "to gather all layers at once"

    # Attributes that are read with a default, which would hide a new name.
    HEAD_REPLICAS = _LINEAR, "QKVParallelLinear.num_kv_head_replicas", "to store equal heads once"
    INSTANCE_ID = _CONFIG, "VllmConfig.instance_id", "to know when the engine began"


BEFORE_NEW_PARTS = "0.32.", "0.33.", "0.34.", "0.35."


class NewVllmPart(Part):
    """Parts that the releases above may lack. The plugin checks them when it configures kvlane."""

    CACHES = _RENDERER, "_OFFLOAD_ONLY_CONNECTORS", "to keep clients from skipping chat templates"
