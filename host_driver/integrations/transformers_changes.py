"""Detects changes of a model that make its keys and values differ from its namespace."""

from __future__ import annotations

import logging
from collections import defaultdict
from typing import Any

import torch

from host_driver.integrations.transformers_adapters import adapter_settings
from host_driver.integrations.transformers_model import config_fields, plain_tensors

_SAMPLES = 8
_OWN_HOOKS = ("accelerate", "kernels", "torch", "transformers")
"""Packages whose hooks move or record tensors, or only round differently."""

_logger = logging.getLogger(__name__)


class ModelWatch:
    """Compares a model with its state at the start, without reading all weights."""

    def __init__(self, model: Any, *, names_hooks: bool) -> None:
        """A configuration in place of ``model`` never changes.

        With ``names_hooks``, the namespace stands for the hooks that the model has now.
        """
        self._model = model if isinstance(model, torch.nn.Module) else None
        self._first = self._state()
        self._named_hooks = _hooks_of(self._model) if names_hooks else []
        self._has_warned = False

    def is_unchanged(self) -> bool:
        """Whether weights, adapters and configuration are as at the start. Warn once if not."""
        if _hooks_of(self._model) != self._named_hooks:
            self._warn(
                "hooks or replaced forward methods in the model may change its keys and values",
                "remove them, or create a PromptCache whose weights_version names them",
            )
        elif self._state() != self._first or _drops_out(self._model):
            self._warn(
                "the model's weights, adapters or configuration have changed, or its dropout is on",
                "call eval(), and create a new PromptCache for the changed model",
            )
        else:
            return True
        return False

    def _warn(self, cause: str, remedy: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            _logger.warning("kvlane: %s, so nothing is loaded or saved; %s", cause, remedy)

    def _state(self) -> object:
        if (model := self._model) is None:
            return None
        fields = config_fields(model.config)
        # Programs set these for generate, often after the start.
        config = {name: value for name, value in fields.items() if not name.endswith("_token_id")}
        modules = [type(module) for module in model.modules()]
        return config, modules, repr(adapter_settings(model)), _weights_state(model)


def _weights_state(model: Any) -> object:
    """Return torch's counts of writes, and samples for writes through ``data``, which it misses."""
    writes, samples = [], defaultdict(list)
    for parameter in model.parameters():
        writes.append(0 if parameter.is_inference() else parameter._version)
        for tensor in plain_tensors(parameter):
            if tensor.is_contiguous() and not tensor.is_meta:
                step = max(1, tensor.numel() // _SAMPLES)
                samples[tensor.device, tensor.dtype].append(tensor.view(-1)[::step])
    # One copy for each device and type, because each copy waits for the device.
    joined = (torch.cat(each).view(torch.uint8).cpu() for each in samples.values())
    return writes, [each.numpy().tobytes() for each in joined]


def _hooks_of(model: Any) -> list[Any]:
    """Return the users' hooks and replaced ``forward`` methods inside a model, as for steering.

    Those of the model as a whole see only what the caller passes and gets.
    """
    if model is None:
        return []
    of_all = torch.nn.modules.module
    hooks = [*of_all._global_forward_pre_hooks.values(), *of_all._global_forward_hooks.values()]
    for module in _inner_modules(model):
        hooks += (*module._forward_pre_hooks.values(), *module._forward_hooks.values())
        hooks += [vars(module)["forward"]] if "forward" in vars(module) else []
    return [hook for hook in hooks if _package_of(hook) not in _OWN_HOOKS]


def _inner_modules(model: Any) -> list[Any]:
    """Return the parts of each innermost transformers model, such as an encoder and a decoder."""

    def models_in(module: Any) -> list[Any]:
        return [each for each in module.modules() if hasattr(type(each), "config_class")]

    innermost = [each for each in models_in(model) if len(models_in(each)) == 1] or [model]
    return [part for each in innermost for part in each.modules() if part is not each]


def _package_of(hook: Any) -> str:
    """Name the package of a hook's code. ``functools.wraps`` falsifies its ``__module__``."""
    function = getattr(hook, "func", hook)  # of a partial
    home = getattr(function, "__globals__", {}).get("__name__", type(function).__module__)
    return str(home).partition(".")[0]


def _drops_out(model: Any) -> bool:
    """Whether the model's results are random, as in training."""
    return model is not None and any(
        module.training and _dropout_of(module) for module in model.modules()
    )


def _dropout_of(module: Any) -> bool:
    if isinstance(module, torch.nn.Dropout):
        return bool(module.p)
    rates = (rate for name, rate in vars(module).items() if name.endswith("dropout"))
    return any(isinstance(rate, float) and rate for rate in rates)
