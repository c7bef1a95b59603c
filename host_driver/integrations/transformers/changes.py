"""Detects changes of a model that make its keys and values differ from its namespace."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, WeakSet, WeakValueDictionary, finalize

import torch

from host_driver.integrations.releases import TRANSFORMERS
from host_driver.integrations.tensor_checksums import checksum_of
from host_driver.integrations.transformers.adapters import adapter_settings
from host_driver.integrations.transformers.model import config_fields, tensors_in

with TRANSFORMERS.fitting():
    from transformers import Cache

_OWN_HOOKS = ("accelerate", "kernels", "torch", "transformers")
"""Packages whose hooks move or record tensors, or only round differently."""

_logger = logging.getLogger(__name__)


class _State(NamedTuple):
    """All of a model that shapes its keys and values."""

    hooks: list[Any]
    drops_out: bool
    config: dict[str, Any]
    modules: list[type]
    adapters: str
    weights: bytes


_watches: WeakValueDictionary[int, ModelWatch] = WeakValueDictionary()
"""The open watches by their ``id``. A hook has only that, so that its model can be copied."""
_origins: WeakKeyDictionary[Any, _State | None] = WeakKeyDictionary()
"""The state of the model that has filled each cache, or None if there were several."""


class ModelWatch:
    """Compares a model with its state at the start. Each comparison reads all weights."""

    def __init__(self, model: Any, *, names_hooks: bool, checksum: bytes = b"") -> None:
        """A configuration in place of ``model`` never changes.

        With ``names_hooks``, the namespace stands for the hooks that the model has now.
        ``checksum`` is that of the weights, if the caller has just taken it.
        """
        self._model = model if isinstance(model, torch.nn.Module) else None
        self._has_warned = False
        self._followed: WeakSet[Any] = WeakSet()
        """The caches that the model has run on since their load or their last save."""
        self._handles: list[Any] = []
        if self._model is None:
            return
        first = _state_of(model, checksum)
        self._first = first._replace(hooks=first.hooks if names_hooks else [], drops_out=False)
        self._writes = _writes_to(model)
        self._innermost = _innermost_models(model)
        _watches[id(self)] = self
        hook = partial(_after_forward, id(self))
        self._handles = [
            finalize(self, each.register_forward_hook(hook).remove) for each in self._innermost
        ]

    def close(self) -> None:
        """Remove the hooks."""
        for remove in self._handles:
            remove()

    def is_unchanged(self) -> bool:
        """Whether weights, adapters and configuration are as at the start. Warn once if not."""
        if self._model is None:
            return True
        state = _state_of(self._model)
        if state.hooks != self._first.hooks:
            self._warn(
                "hooks or replaced forward methods in the model may change its keys and values",
                "remove them, or create a PromptCache whose weights_version names them",
            )
        elif state != self._first or _writes_to(self._model) != self._writes:
            self._warn(
                "the model's weights, adapters or configuration have changed, or its dropout is on",
                "call eval(), and create a new PromptCache for the changed model",
            )
        else:
            return True
        return False

    def note_load(self, cache: Any) -> None:
        """Note that a cache has blocks of the model as it was at the start."""
        if self._model is not None:
            _origins[cache] = self._first

    def exempt(self, cache: Any) -> None:
        """Spare the check for a cache that the model fills right after one."""
        self._followed.add(cache)

    def note_forward(self, module: Any, cache: Any) -> None:
        """Note the state in which the model begins to fill a cache. Decoding costs no check."""
        if cache not in self._followed and module in self._innermost:
            self._followed.add(cache)
            state = _state_of(self._model)
            _origins[cache] = state if _origins.get(cache, state) == state else None

    def may_save(self, cache: Any) -> bool:
        """Whether the model is as at the start, and has filled the cache in that state."""
        self._followed.discard(cache)
        if not self.is_unchanged():
            return False
        if self._model is None or _origins.get(cache, self._first) == self._first:
            return True
        self._warn(
            "a cache was filled under other weights, adapters or hooks",
            "save only the caches of the model as the PromptCache found it",
        )
        return False

    def _warn(self, cause: str, remedy: str) -> None:
        if not self._has_warned:
            self._has_warned = True
            _logger.warning("kvlane: %s, so nothing is loaded or saved; %s", cause, remedy)


def _after_forward(number: int, module: Any, _inputs: Any, output: Any) -> None:
    if torch.compiler.is_compiling() or (watch := _watches.get(number)) is None:
        return
    for value in output.values() if isinstance(output, Mapping) else output:
        if isinstance(value, Cache):
            watch.note_forward(module, value)


def _state_of(model: Any, checksum: bytes = b"") -> _State:
    fields = config_fields(model.config)
    return _State(
        _hooks_of(model),
        _drops_out(model),
        # Programs set these for generate, often after the start.
        {name: value for name, value in fields.items() if not name.endswith("_token_id")},
        [type(module) for module in model.modules()],
        repr(adapter_settings(model)),
        checksum
        or checksum_of((name, each) for name, each in tensors_in(model) if not each.is_meta),
    )


def _writes_to(model: Any) -> list[int]:
    """Return torch's counts of writes, which also show a change that was undone."""
    return [0 if each.is_inference() else each._version for each in model.parameters()]


def _hooks_of(model: Any) -> list[Any]:
    """Return the users' hooks and replaced ``forward`` methods inside a model, as for steering.

    Those of the model as a whole see only what the caller passes and gets.
    """
    of_all = torch.nn.modules.module
    hooks = [*of_all._global_forward_pre_hooks.values(), *of_all._global_forward_hooks.values()]
    for module in _inner_modules(model):
        hooks += (*module._forward_pre_hooks.values(), *module._forward_hooks.values())
        hooks += [vars(module)["forward"]] if "forward" in vars(module) else []
    return [hook for hook in hooks if _package_of(hook) not in _OWN_HOOKS]


def _inner_modules(model: Any) -> list[Any]:
    return [
        part for each in _innermost_models(model) for part in each.modules() if part is not each
    ]


def _innermost_models(model: Any) -> list[Any]:
    """Return the transformers models that contain no other, such as an encoder and a decoder."""

    def models_in(module: Any) -> list[Any]:
        return [each for each in module.modules() if hasattr(type(each), "config_class")]

    return [each for each in models_in(model) if len(models_in(each)) == 1] or [model]


def _package_of(hook: Any) -> str:
    """Name the package of a hook's code. ``functools.wraps`` falsifies its ``__module__``."""
    function = getattr(hook, "func", hook)  # of a partial
    home = getattr(function, "__globals__", {}).get("__name__", type(function).__module__)
    return str(home).partition(".")[0]


def _drops_out(model: Any) -> bool:
    """Whether the model's results are random, as in training."""
    return any(module.training and _dropout_of(module) for module in model.modules())


def _dropout_of(module: Any) -> bool:
    if isinstance(module, torch.nn.Dropout):
        return bool(module.p)
    rates = (rate for name, rate in vars(module).items() if name.endswith("dropout"))
    return any(isinstance(rate, float) and rate for rate in rates)
