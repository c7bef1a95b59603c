"""The PEFT adapters of a transformers model, read without importing PEFT."""

from __future__ import annotations

from typing import Any

from kvlane.errors import ConfigError

IGNORED_FIELDS = (
    "auto_mapping",
    "base_model_name_or_path",
    "inference_mode",
    "peft_version",
    "revision",
)
"""Fields of an adapter's configuration that change no key or value."""
_SWITCHES = ("active_adapters", "disable_adapters", "merged_adapters", "scaling")
"""A layer's attributes that a running program may change, beside its weights."""


def adapter_configs(model: Any) -> dict[str, Any]:
    """Return the configuration of each adapter by its name."""
    return dict(getattr(model, "peft_config", None) or {})


def adapter_settings(model: Any) -> dict[str, Any]:
    """Describe the adapters, and how each layer applies them now; empty without adapters."""
    layers = {
        name: [getattr(module, switch, None) for switch in _SWITCHES]
        for name, module in model.named_modules()
        if isinstance(getattr(type(module), "disable_adapters", None), property)
    }
    if not layers:
        return {}
    configs = {name: _fields_of(config) for name, config in adapter_configs(model).items()}
    return {"layers": layers, "configs": configs}


def require_plain_adapters(model: Any) -> None:
    """Refuse adapters under which a token's keys and values do not follow from its prefix."""
    for name, config in adapter_configs(model).items():
        if config.is_prompt_learning:
            raise ConfigError(
                f"the adapter {name!r} puts virtual tokens before the prompt, so the cache does "
                f"not match the tokens; kvlane takes adapters that change weights, such as LoRA"
            )
        if getattr(config, "alora_invocation_tokens", None):
            raise ConfigError(
                f"the adapter {name!r} acts after a prompt's last invocation, so keys depend on "
                f"later tokens; kvlane takes adapters that act on all tokens, such as plain LoRA"
            )


def _fields_of(config: Any) -> dict[str, Any]:
    return {
        name: sorted(value) if isinstance(value, set) else value
        for name, value in vars(config).items()
        if name not in IGNORED_FIELDS
    }
