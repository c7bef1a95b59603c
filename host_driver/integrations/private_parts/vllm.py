"""The parts of vLLM that the connector and the tier check when they start."""

from __future__ import annotations

from host_driver.integrations.private_parts.table import Part

_ATTENTION = "vllm.model_executor.layers.attention.attention"
_CACHE = "vllm.v1.kv_cache_interface"
_CONFIG = "vllm.config"
_CONNECTOR = "vllm.distributed.kv_transfer.kv_connector.v1.base"
_CORE = "vllm.v1.engine.core"
_EPLB = "vllm.distributed.eplb.eplb_state"
_EXPERTS = "vllm.model_executor.layers.fused_moe.runner.moe_runner"
_LINEAR = "vllm.model_executor.layers.linear"
_MANAGER = "vllm.v1.core.kv_cache_manager"
_MULTI = "vllm.distributed.kv_transfer.kv_connector.v1.multi_connector"
_POOL = "vllm.v1.core.block_pool"
_RENDERER = "vllm.renderers.online_renderer"
_REQUEST = "vllm.v1.request"
_SCHEDULER = "vllm.v1.core.sched.interface"
_STEPS = "vllm.v1.core.sched.scheduler"
_WORKER = "vllm.v1.worker.worker_base"


class VllmPart(Part):
    """The parts of vLLM and torch that kvlane uses where no public hook serves."""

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
    DUMMY_BATCH = _CORE, "EngineCore.execute_dummy_batch", "to check an idle rank's experts"
    RESET = _CORE, "EngineCore.reset_prefix_cache", "to check the weights after a reset"
    PAUSE = _CORE, "EngineCore.pause_scheduler", "to end transfers in the user's process"
    STEP = _CORE, "EngineCore.step", "to pass on outputs from before a reset"
    OVERLAPPED_STEP = _CORE, "EngineCore.step_with_batch_queue", "to pass on those outputs too"
    SET_PAUSE = _SCHEDULER, "SchedulerInterface.set_pause_state", "to check the weights after it"
    SCHEDULE = _SCHEDULER, "SchedulerInterface.schedule", "to follow a clear before a step"
    ALLOCATE = _MANAGER, "KVCacheManager.allocate_slots", "to see hits of doubtful blocks"
    CACHE_FULL = _POOL, "BlockPool.cache_full_blocks", "to keep cleared blocks out"
    CACHE_PARTIAL = _POOL, "BlockPool.cache_partial_block", "to keep cleared blocks out"
    COLLECT = _MULTI, "MultiConnector.get_handshake_metadata", "to keep handshakes apart"
    DELIVER = _MULTI, "MultiConnector.set_xfer_handshake_metadata_pp_aware", "to keep them apart"
    CONFIGURE = "vllm.engine.arg_utils", "EngineArgs.create_engine_config", "to note the files"
    LOAD_PLUGINS = "vllm.plugins", "load_general_plugins", "to note the files in each process"
    OPEN_EMBEDDINGS = _CONFIG, "VllmConfig._resolve_mm_embedding_inputs", "to keep them closed"

    # Parts that end the transfers before a reset.
    SERVER_CORE = _CORE, "EngineCoreProc", "to see who steps the engine"
    SERVER_STEP = _CORE, "EngineCoreProc._process_engine_step", "to end transfers in a server"
    NEXT_STEP = _CORE, "EngineCore.step_fn", "to end transfers in the user's process"
    QUEUED_STEPS = _CORE, "EngineCore.batch_queue", "to end the steps before a reset"
    LOADED = _STEPS, "Scheduler.finished_recving_kv_req_ids", "to drop loaded blocks in a reset"
    FAILED_LOADS = _STEPS, "Scheduler.failed_recving_kv_req_ids", "to have their requests restart"

    # Parts that move blocks beside the steps.
    BATCHED_COPY = "vllm._custom_ops", "swap_blocks_batch", "to copy blocks by DMA"
    DEFERS_FREES = _STEPS, "Scheduler.defer_block_free", "to load beside a step"

    # Names with an underscore.
    CACHE_CONFIG = _CONNECTOR, "KVConnectorBase_V1._kv_cache_config", "to find its own parents"
    ENGINE_CONFIG = _CONNECTOR, "KVConnectorBase_V1._vllm_config", "to read the settings"
    DP_STORE = _CORE, "DPEngineCoreProc._init_data_parallel", "for the dp_store that it creates"
    HIT_SOURCE = _CONNECTOR, "KVConnectorBase_V1._cache_hit_source", "to have its hits counted"
    PLAN = _CONNECTOR, "KVConnectorBase_V1._get_connector_metadata", "to read a step's plan"
    TRANSFER_CONFIG = _CONNECTOR, "KVConnectorBase_V1._kv_transfer_config", "to know its siblings"
    KEY_SCALE = _ATTENTION, "set_default_quant_scales._k_scale", "to key a quantised cache"
    VALUE_SCALE = _ATTENTION, "set_default_quant_scales._v_scale", "to key a quantised cache"
    STORAGE_AT = "torch._C", "_construct_storage_from_data_pointer", "to gather all layers at once"

    # Attributes that are read with a default, which would hide a new name.
    EPLB_STATE = _EXPERTS, "MoERunner.eplb_state", "to find the experts that move"
    EXPERT_SLOTS = _EPLB, "EplbLayerState.logical_to_physical_map", "to follow their moves"
    EXPERT_WEIGHTS = _EXPERTS, "MoERunner.get_expert_weights", "to check each of them"
    HEAD_REPLICAS = _LINEAR, "QKVParallelLinear.num_kv_head_replicas", "to store equal heads once"
    INSTANCE_ID = _CONFIG, "VllmConfig.instance_id", "to know when the engine began"
    DRAFT = _CONFIG, "VllmConfig.speculative_config", "to key a draft model"
    DRAFT_MODEL = _CONFIG, "SpeculativeConfig.draft_model_config", "to key a draft model"
    LOAD_FORMAT = _CONFIG, "LoadConfig.load_format", "to refuse weights of unknown origin"
    DIFFUSION = _CONFIG, "VllmConfig.diffusion_config", "to refuse attention that is not causal"
    NON_CAUSAL = _CONFIG, "AttentionConfig.use_non_causal", "to refuse attention that is not causal"
    ENCODER = _CONFIG, "ModelConfig.is_encoder_decoder", "to refuse an encoder"
    ENCODER_ONLY = _CONFIG, "MultiModalConfig.mm_encoder_only", "to refuse an encoder"
    PROCESSOR = _CONFIG, "MultiModalConfig.mm_processor_kwargs", "to key the size of images"
    COMPILES = _CONFIG, "CompilationConfig.mode", "to key a pass that changes the bytes"
    FUSED_LORA = "vllm.lora.request", "LoRARequest.is_3d_lora_weight", "to key an adapter"
    EXTRA_ARGUMENTS = "vllm.sampling_params", "SamplingParams.extra_args", "to judge a request"
    SALT = _REQUEST, "Request.cache_salt", "to keep customers' sessions apart"
    BYPASS = _REQUEST, "Request.skip_reading_external_kv", "to let a request load nothing", ">=0.35"
    QUANTISATION = _CACHE, "AttentionSpec.kv_quant_mode", "to test values for NaN"
    TRANSFERS = _CACHE, "KVCacheGroup.enable_kv_transfer", "to refuse a kind of cache", ">=0.36"
    CACHEABLE = _CACHE, "KVCacheGroup.prefix_cacheable", "to refuse a kind of cache", ">=0.36"


class VllmFrontEndPart(Part):
    """The parts of vLLM's front end, which the plugin checks. No other process imports them."""

    CACHES = _RENDERER, "_OFFLOAD_ONLY_CONNECTORS", "to keep chat templates in force", ">=0.36"
