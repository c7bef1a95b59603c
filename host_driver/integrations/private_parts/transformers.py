"""The parts of transformers that ``PromptCache`` checks when it starts."""

from __future__ import annotations

from host_driver.integrations.private_parts.table import Part

_CACHE = "transformers.cache_utils"
_CONFIG = "transformers.configuration_utils"
_MODULE = "torch.nn.modules.module"


class TransformersPart(Part):
    """The parts of transformers and torch that kvlane reads. It wraps none."""

    # Names with an underscore.
    ATTENTION = _CONFIG, "PreTrainedConfig._attn_implementation", "to key the attention's kernel"
    HOOKS = _MODULE, "Module._forward_hooks", "to see hooks that change the KV"
    PRE_HOOKS = _MODULE, "Module._forward_pre_hooks", "to see hooks that change the KV"
    GLOBAL_HOOKS = _MODULE, "_global_forward_hooks", "to see hooks that change the KV"
    GLOBAL_PRE_HOOKS = _MODULE, "_global_forward_pre_hooks", "to see hooks that change the KV"
    WRITES = "torch", "Tensor._version", "to see writes to the weights"

    # Attributes that are read with a default, which would hide a new name.
    CONFIG_CLASS = "transformers.modeling_utils", "PreTrainedModel.config_class", "to find hooks"
    HAS_KEYS = _CACHE, "DynamicLayer.is_initialized", "to find a cache's keys"
    RECORDS = _CACHE, "DynamicSlidingWindowLayer.record_past", "to refuse a draft's cache"
    WINDOW_TOKENS = _CACHE, "DynamicSlidingWindowLayer.cumulative_length", "to restore a window"
    CONV_STATES = _CACHE, "LinearAttentionLayer.conv_states", "to save states"
    RECURRENT_STATES = _CACHE, "LinearAttentionLayer.recurrent_states", "to save states"
    STATE_TOKENS = _CACHE, "LinearAttentionLayer.cumulative_length_linear", "to restore states"
