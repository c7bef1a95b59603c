"""``PromptCache`` shares the KV cache of prompts between processes; see docs/engines.md."""

from __future__ import annotations

import threading
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray

from host_driver.config import DriverConfig
from host_driver.integrations.agent_link import DEFAULT_DEADLINE_MS, AgentLink, unbroken
from host_driver.integrations.engine_pipeline import engine_root, with_pipeline
from host_driver.integrations.given_settings import EngineSettings
from host_driver.integrations.naming import of_tenant
from host_driver.integrations.transformers_model import describe_model, new_cache
from kvlane.errors import ConfigError
from kvlane.keys import block_chain

DEFAULT_BLOCK_TOKENS = 16
_BUFFER_BYTES = 32 << 20
"""Size of the registered buffer for transfers. It grows to hold at least one block."""


class _PromptSettings(EngineSettings):
    OPTION = "PromptCache"
    DRIVER = MappingProxyType({"staging_bytes": 1 << 20, "verify_checksums": True})


class LoadedPrompt(NamedTuple):
    """The stored prefix of a prompt."""

    cache: Any
    """A ``DynamicCache``; empty where nothing was stored."""
    tokens: int
    """The number of prompt tokens in ``cache``."""


class PromptCache:
    """A thread-safe cache of one model's prompts. A dead or slow agent only causes misses."""

    def __init__(  # noqa: PLR0913 - all but two are optional keywords
        self,
        target: str,
        model: Any,
        *,
        weights_version: str = "",
        block_tokens: int = DEFAULT_BLOCK_TOKENS,
        salt: bytes | str = b"",
        deadline_ms: int = DEFAULT_DEADLINE_MS,
        config: DriverConfig | None = None,
        pipeline: str = "",
        tenant: str = "",
        **settings: Any,
    ) -> None:
        """Connect for ``model``, which may be a configuration if ``weights_version`` is given.

        Create a new ``PromptCache`` when the weights change. ``salt`` is a tenant's secret. An
        unsupported model raises ``ConfigError``. ``pipeline`` lists steps for stored blocks.
        ``tenant`` goes before the namespace's name, for an agent's policy. ``settings`` are the
        others that all engines take, and ``config`` is a second name for their ``driver``.
        """
        if config is not None and settings.setdefault("driver", config) is not config:
            raise ConfigError("config and driver are the same setting; pass only one")
        settings.update(target=target, deadline_ms=deadline_ms)
        config = with_pipeline(_PromptSettings.from_mapping(settings).driver, pipeline)
        salt = salt.encode() if isinstance(salt, str) else salt
        namespace, self._form = describe_model(model, weights_version, block_tokens)
        self._config = getattr(model, "config", model)
        self._device = getattr(model, "device", torch.device("cpu"))
        self._block_tokens = block_tokens
        self._root = engine_root(namespace, salt, config.pipeline)
        form, count = self._form, max(1, _BUFFER_BYTES // namespace.block_bytes)
        shape = (count, form.layers, 2, form.heads, block_tokens, form.head_dim)
        self._blocks = torch.empty(shape, dtype=form.dtype)
        self._rows: NDArray[np.uint8] = self._blocks.view(count, -1).view(torch.uint8).numpy()
        self._buffer_lock = threading.Lock()
        self.link = AgentLink(
            target, of_tenant(tenant, namespace), salt=salt, config=config, deadline_ms=deadline_ms
        )
        """The connection; ``is_up`` and ``figures`` show its state."""
        self.link.register(self._rows)

    def save(self, cache: Any, tokens: Any) -> int:
        """Store the whole blocks of ``cache``, and return the number of tokens now stored.

        ``tokens`` may be longer than the cache, as after ``generate``. Anything but a plain
        ``DynamicCache`` of one prompt raises ``ConfigError``.
        """
        states = self._form.states_of(cache)
        ids = _flat(tokens)
        count = min(len(ids), cache.get_seq_length()) // self._block_tokens
        keys = self._keys(ids, count)
        stored = self._match(keys)
        with self._buffer_lock, torch.no_grad():
            while stored < count and self.link.is_up:
                part = keys[stored : stored + len(self._rows)]
                self._pack(states, stored, len(part))
                kept = self._store(part)
                stored += kept
                if kept < len(part):
                    break
        return stored * self._block_tokens

    def load(self, tokens: Any) -> LoadedPrompt:
        """Return the longest stored prefix of ``tokens``, leaving the last token to compute."""
        ids = _flat(tokens)
        keys = self._keys(ids, max(0, len(ids) - 1) // self._block_tokens)
        keys = keys[: self._match(keys)]
        cache = new_cache(self._config)
        states, loaded = self._new_states(len(keys)), 0
        with self._buffer_lock, torch.no_grad():
            while loaded < len(keys):
                part = keys[loaded : loaded + len(self._rows)]
                arrived = self._retrieve(part)
                self._unpack(states, loaded, arrived)
                loaded += arrived
                if arrived < len(part):
                    break
            found = loaded * self._block_tokens
            for index, (layer_keys, layer_values) in enumerate(states if found else ()):
                cache.update(layer_keys[:, :, :found], layer_values[:, :, :found], index)
        return LoadedPrompt(cache, found)

    def close(self) -> None:
        """End the connection."""
        self.link.close()

    def __enter__(self) -> PromptCache:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _keys(self, ids: Any, count: int) -> list[bytes]:
        return block_chain(self._root, ids[: count * self._block_tokens], self._block_tokens)

    def _match(self, keys: list[bytes]) -> int:
        return self.link.call(lambda dpu: dpu.match(keys), otherwise=0) if keys else 0

    def _store(self, keys: list[bytes]) -> int:
        """Store the buffer's first rows, and count the successes before the first failure."""
        rows, nothing = self._rows[: len(keys)], np.zeros(len(keys), np.bool_)
        return unbroken(self.link.call(lambda dpu: dpu.store(keys, rows).ok, otherwise=nothing))

    def _retrieve(self, keys: list[bytes]) -> int:
        """Retrieve into the buffer's first rows, and count the blocks before the first miss."""
        rows, nothing = self._rows[: len(keys)], np.zeros(len(keys), np.bool_)
        return unbroken(self.link.call(lambda dpu: dpu.retrieve(keys, rows).ok, otherwise=nothing))

    def _new_states(self, blocks: int) -> list[tuple[Any, Any]]:
        form = self._form
        shape = (1, form.heads, blocks * self._block_tokens, form.head_dim)
        empty = partial(torch.empty, shape, dtype=form.dtype, device=self._device)
        return [(empty(), empty()) for _ in range(form.layers)]

    def _pack(self, states: list[tuple[Any, Any]], first: int, count: int) -> None:
        """Copy blocks of a cache into the first rows of the buffer."""
        for layer, pair in enumerate(states):
            for part, tensor in enumerate(pair):
                self._blocks[:count, layer, part].copy_(self._by_block(tensor, first, count))

    def _unpack(self, states: list[tuple[Any, Any]], first: int, count: int) -> None:
        """Copy the first rows of the buffer to where their blocks belong."""
        for layer, pair in enumerate(states if count else ()):
            for part, tensor in enumerate(pair):
                self._by_block(tensor, first, count).copy_(self._blocks[:count, layer, part])

    def _by_block(self, tensor: Any, first: int, count: int) -> Any:
        """A view of some blocks of a layer's keys or values, [block, head, token, element]."""
        size = self._block_tokens
        span = tensor[0, :, first * size : (first + count) * size]
        return span.unflatten(1, (count, size)).transpose(0, 1)


def _flat(tokens: Any) -> Any:
    """Token ids of one prompt, which tokenizers give as [1, tokens]."""
    ids = np.asarray(tokens.cpu() if isinstance(tokens, torch.Tensor) else tokens)
    return ids[0] if ids.ndim == 2 and len(ids) == 1 else ids
