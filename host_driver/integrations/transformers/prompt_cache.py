"""``PromptCache`` shares the KV cache of prompts between processes; see docs/engines.md."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from types import MappingProxyType
from typing import Any, NamedTuple
from weakref import WeakSet

import numpy as np
import torch
from numpy.typing import NDArray

from host_driver.config import DriverConfig, require_whole
from host_driver.conversations.calls import ConversationCalls
from host_driver.conversations.rows import tokens_of
from host_driver.integrations.agent_link import DEFAULT_DEADLINE_MS, AgentLink, unbroken
from host_driver.integrations.engine_pipeline import engine_root, quantiser_of, with_pipeline
from host_driver.integrations.given_settings import EngineSettings
from host_driver.integrations.naming import of_tenant
from host_driver.integrations.nonfinite import FloatLayout, NonfiniteDrops, float_type, page_of
from host_driver.integrations.private_parts.transformers import TransformersPart
from host_driver.integrations.transformers.changes import ModelWatch
from host_driver.integrations.transformers.model import describe_model
from host_driver.integrations.transformers.snapshots import Snapshots
from host_driver.integrations.transformers.tensors import (
    Tensors,
    cache_of,
    joined,
    one_prompt,
    tensors_of,
)
from kvlane.base.text import listed_values
from kvlane.capsule import Mark
from kvlane.codecs.cache_layout import CacheLayout
from kvlane.codecs.steps import needs_tables
from kvlane.control.conversations import (
    ListedBlock,
    blocks_of,
    commit_id_for,
    require_name,
    ttl_ms_of,
)
from kvlane.errors import AgentUnreachableError, ConfigError, ConversationUnavailableError
from kvlane.keys import block_chain, block_key, token_array

DEFAULT_BLOCK_TOKENS = 16
_GENERATIONS = "_kvlane_generations"
"""An attribute of caches, which their copies inherit: the generation by target."""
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


class ResumedPrompt(NamedTuple):
    """A conversation's tokens, and a ``LoadedPrompt`` of them."""

    cache: Any
    tokens: int
    input_ids: Any
    """All tokens, of the shape [1, tokens]; none for a new name."""


class LoadedBatch(NamedTuple):
    """Prompts that are padded on the left, and the cache of their first columns."""

    cache: Any
    input_ids: Any
    attention_mask: Any
    tokens: list[int]
    """The number of each prompt's tokens that came from the agent."""
    pad_token_id: int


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

        It serves the model as it is now, and loads and saves nothing once weights or adapters have
        changed. An unsupported model raises ``ConfigError``.

        ``salt`` is a tenant's secret. ``pipeline`` lists steps for stored blocks.
        ``tenant`` goes before the namespace's name, for an agent's policy. ``settings`` are the
        others that all engines take, and ``config`` is a second name for their ``driver``.
        """
        TransformersPart.check_all()
        if config is not None and settings.setdefault("driver", config) is not config:
            raise ConfigError("config and driver are the same setting; pass only one")
        target = listed_values.joined(target, "target")
        pipeline = listed_values.joined(pipeline, "pipeline")
        as_text = salt.hex() if isinstance(salt, bytes | bytearray) else salt  # only for the checks
        settings.update(target=target, deadline_ms=deadline_ms, salt=as_text)
        given = _PromptSettings.from_mapping(settings)
        config = with_pipeline(given.driver, pipeline)
        require_whole("block_tokens", block_tokens)
        if block_tokens < 1:
            raise ConfigError(f"block_tokens is {block_tokens}; pass a positive number")
        salt = salt if salt and not isinstance(salt, str) else given.salt.encode()
        namespace, self._form = describe_model(model, weights_version, block_tokens)
        if self._form.is_hybrid and (step := quantiser_of(config.pipeline)):
            raise ConfigError(f"{step} cannot quantise windows and states; remove it from pipeline")
        self._model, self._config = model, getattr(model, "config", model)
        checksum = b"" if weights_version else bytes.fromhex(namespace.weights_version)
        self._watch = ModelWatch(model, names_hooks=bool(weights_version), checksum=checksum)
        self._of_changed_model: WeakSet[Any] = WeakSet()
        """Caches that were handed out while the model was changed, and must never be saved."""
        if needs_tables(config.pipeline):
            layout = CacheLayout.of_model(self._config, block_tokens, "layer kv head token element")
            config = replace(config, cache_layout=layout)
        self._device = getattr(model, "device", torch.device("cpu"))
        self._target, self._block_tokens = target, block_tokens
        self._root = engine_root(namespace, salt, config.pipeline)
        form, tensors = self._form, len(self._form.full) or 2 * len(self._form.kinds)
        count = max(1, _BUFFER_BYTES // (tensors * form.tensor_bytes * block_tokens))
        shape = (count, tensors, form.heads, block_tokens, form.head_dim)
        self._blocks = torch.empty(shape, dtype=form.dtype)
        self._rows: NDArray[np.uint8] = self._blocks.view(count, -1).view(torch.uint8).numpy()
        self._floats = FloatLayout([page_of(float_type(form.dtype), self._rows.shape[1])])
        self._buffer_lock = threading.Lock()
        self.link = AgentLink(
            target,
            of_tenant(tenant, namespace),
            salt=salt,
            config=config,
            deadline_ms=deadline_ms,
            wait_s=None,
        )
        """The connection; ``is_up`` and ``figures`` show its state."""
        self.link.register(self._rows)
        self.nonfinite = NonfiniteDrops(self.link.report_nonfinite)
        """Its ``blocks`` counts those that were not saved because of NaN or infinity."""
        self._snapshots = Snapshots(self.link, block_tokens, self._rows.shape[1], self.nonfinite)

    def save(
        self,
        cache: Any,
        tokens: Any,
        *,
        conversation: str | None = None,
        ttl_s: float | None = None,
    ) -> int:
        """Store ``cache``, and return the number of tokens that can now be loaded.

        ``tokens`` may be longer than the cache, as after ``generate``. A model with windows or
        states is stored at the cache's exact length, any other in whole blocks. Anything but a
        ``DynamicCache`` of one prompt raises ``ConfigError``.

        With ``conversation``, tokens and blocks become its next version, which ``ttl_s`` holds. The
        result is then 0 if the commit fails.
        """
        if conversation is not None or ttl_s is not None:
            require_name(conversation, "conversation")
            ttl_ms_of(ttl_s or 0)
        ids = _flat(tokens)
        tensors, generation = self._form.states_of(cache), self._generation_of(cache)
        length = _length_of(cache) if self._may_save(cache) else 0
        saved, snapshot = self._save(tensors, ids, length, generation)
        if conversation is None:
            return saved
        blocks = self._listed(ids, saved, snapshot)

        def store_again() -> list[ListedBlock]:
            nonlocal saved, blocks
            saved, snapshot = self._save(tensors, ids, length, generation)
            blocks = self._listed(ids, saved, snapshot)
            return blocks

        commit_id = commit_id_for("") if ttl_s else 0
        version = self.link.converse(
            conversation, lambda calls: calls.overwrite(blocks, commit_id, store_again), 0
        )
        if ttl_s and version:
            self.link.converse(
                conversation, lambda calls: calls.hold_commit(blocks, commit_id, ttl_s), None
            )
        elif ttl_s is not None:
            self.link.converse(conversation, partial(ConversationCalls.hold, ttl_s=ttl_s), None)
        return saved if version else 0

    def resume(self, conversation: str) -> ResumedPrompt:
        """Return a conversation's tokens and their stored prefix; add a token before computing.

        Unlike a miss, an unknown history cannot be computed again: a failing agent raises.
        """
        require_name(conversation, "conversation")
        if (read := self.link.converse(conversation, ConversationCalls.read, None)) is None:
            raise AgentUnreachableError(
                f"{conversation!r} cannot be read now; see the log, and retry"
            )
        if read.unheard:
            raise ConversationUnavailableError(
                f"{read.unheard[0]} may have {conversation!r}; start it"
            )
        ids = tokens_of(blocks_of(read.blocks)).astype(np.int64)
        if len(ids) != sum(each.tokens for each in read.conversation.versions[-1:]):
            ids = ids[:0]  # their data key is destroyed
        input_ids = torch.as_tensor(ids, device=self._device)[None]
        return ResumedPrompt(*self.load(np.append(ids, 0)), input_ids)

    def load(self, tokens: Any) -> LoadedPrompt:
        """Return the longest stored prefix of ``tokens``, leaving the last token to compute."""
        ids, is_unchanged = _flat(tokens), self._watch.is_unchanged()
        generation = self.link.generation
        tensors, found = self._load(ids) if is_unchanged else ({}, 0)
        return LoadedPrompt(self._hand_out(tensors, found, is_unchanged, generation), found)

    def save_batch(self, batch: LoadedBatch, tokens: Any) -> list[int]:
        """``save`` each row of a batch; ``tokens`` is the batch with the generated tokens."""
        rows, asked = _array(tokens), _array(batch.input_ids)
        if rows.ndim != 2 or not np.array_equal(rows[:, : asked.shape[1]], asked):
            raise ConfigError("tokens must have the rows of input_ids; beams cannot be saved")
        tensors, saved = self._form.states_of(batch.cache, len(rows)), []
        if not self._may_save(batch.cache):
            return [0] * len(rows)
        for row, padding in enumerate((_array(batch.attention_mask) == 0).sum(axis=1).tolist()):
            generated = np.flatnonzero(rows[row, asked.shape[1] :] != batch.pad_token_id)
            ids = rows[row, padding : asked.shape[1] + generated.max(initial=-1) + 1]
            length = max(_length_of(batch.cache) - padding, 0)
            own = one_prompt(tensors, row, length)
            if self._form.is_hybrid and length > len(ids):  # its state has read padding since
                own, length = self._compute(*self._load(ids), torch.as_tensor(ids)), len(ids)
            saved.append(self._save(own, ids, length, self._generation_of(batch.cache))[0])
        return saved

    def load_batch(self, prompts: Any, pad_token_id: int | None = None) -> LoadedBatch:
        """``load`` prompts of any lengths into one cache, and pad them on the left.

        ``prompts`` is a list of unpadded prompts, or a tokenizer's whole output. ``pad_token_id``
        is that of ``generate``, by default the model's.

        A batch computes the same number of tokens for all rows. So the model first computes, one
        prompt at a time, the tokens by which a prompt's rest exceeds the shortest rest.
        """
        rows = [torch.as_tensor(prompt.astype(np.int64)) for prompt in _unpadded(prompts)]
        if not rows or not all(map(len, rows)):
            raise ConfigError("a batch needs prompts of at least one token; pass a list of them")
        if not isinstance(self._model, torch.nn.Module):
            raise ConfigError("load_batch runs the model; give PromptCache more than its config")
        if pad_token_id is None:
            usual = self._model.generation_config
            named = (each for each in (usual.pad_token_id, usual.eos_token_id) if each is not None)
            pad_token_id = int(np.ravel(next(named, 0))[0])
        is_unchanged, generation = self._watch.is_unchanged(), self.link.generation
        hits = [self._load(row.numpy()) if is_unchanged else ({}, 0) for row in rows]
        rest = min(len(row) - found for row, (_, found) in zip(rows, hits, strict=True))
        caught_up = [self._compute(*hit, row[:-rest]) for row, hit in zip(rows, hits, strict=True)]
        pad = partial(torch.nn.utils.rnn.pad_sequence, batch_first=True, padding_side="left")
        ids = pad(rows, padding_value=pad_token_id).to(self._device)
        mask = pad([torch.ones_like(row) for row in rows]).to(self._device)
        cache = self._hand_out(joined(caught_up), ids.shape[1] - rest, is_unchanged, generation)
        return LoadedBatch(cache, ids, mask, [found for _, found in hits], pad_token_id)

    def close(self) -> None:
        """End the connection."""
        self._watch.close()
        self.link.close()

    def __enter__(self) -> PromptCache:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _hand_out(self, tensors: Tensors, length: int, is_unchanged: bool, generation: int) -> Any:
        cache = cache_of(self._config, tensors, length)
        setattr(cache, _GENERATIONS, {self._target: generation})
        if not is_unchanged:
            self._of_changed_model.add(cache)
        elif length:
            self._watch.note_load(cache)
        return cache

    def _generation_of(self, cache: Any) -> int:
        """Return the link's generation when a cache was loaded, or else first saved."""
        by_target: dict[str, int] = vars(cache).setdefault(_GENERATIONS, {})
        return by_target.setdefault(self._target, self.link.generation)

    def _may_save(self, cache: Any) -> bool:
        return cache not in self._of_changed_model and self._watch.may_save(cache)

    def _save(
        self, tensors: Tensors, ids: Any, length: int, generation: int
    ) -> tuple[int, dict[bytes, int]]:
        """Return the number of tokens that can be loaded, and the blocks of their snapshot."""
        form, size = self._form, self._block_tokens
        keys = self._keys(ids, min(len(ids), length) // size)
        stored = self._store_blocks(tensors, keys, generation) if form.full else len(keys)
        if not form.is_hybrid:
            return stored * size, {}
        if stored < len(keys) or not 0 < length <= len(ids):
            return 0, {}
        rest = tensors | {name: tensors[name][:, :, stored * size :] for name in form.full}
        key = self._snapshots.key([self._root, *keys], ids, length)
        snapshot = self._snapshots.store(key, rest, generation)
        return length if snapshot else 0, snapshot

    def _listed(self, ids: Any, saved: int, snapshot: dict[bytes, int]) -> list[ListedBlock]:
        """List all tokens, with the blocks of those that are ``saved``."""
        ids, size, parent, blocks = token_array(ids), self._block_tokens, self._root, []
        for start in range(0, len(ids), size):
            parent = block_key(parent, own := ids[start : start + size])
            length = self._rows.shape[1] if self._form.full and start + size <= saved else 0
            blocks.append(ListedBlock(parent, start, len(own), length, own.tobytes()))
        return blocks + [ListedBlock(key, len(ids) - 1, 1, n) for key, n in snapshot.items()]

    def _load(self, ids: Any) -> tuple[Tensors, int]:
        form, size, most = self._form, self._block_tokens, max(len(ids) - 1, 0)
        keys = self._keys(ids, most // size)
        keys = keys[: self._match(keys)] if form.full else keys
        if not form.is_hybrid:
            tensors, count = self._retrieve_blocks(keys)
            return (tensors if count else {}), count * size
        chain = [self._root, *keys]
        for length in self._snapshots.lengths(chain, ids, min(most, len(chain) * size - 1)):
            if (rest := self._snapshots.retrieve(self._snapshots.key(chain, ids, length))) is None:
                continue
            whole = keys[: length // size] if form.full else []
            tensors, count = self._retrieve_blocks(whole)
            if count == len(whole):
                rest = {name: tensor.to(self._device) for name, tensor in rest.items()}
                self.link.report_saved_tokens(length)
                return rest | {n: torch.cat((tensors[n], rest[n]), 2) for n in form.full}, length
        return {}, 0

    def _compute(self, tensors: Tensors, length: int, ids: Any) -> Tensors:
        """Extend a prompt's tensors from ``length`` tokens to all of ``ids``."""
        if length == len(ids):
            return tensors
        cache = cache_of(self._config, tensors, length)
        self._watch.exempt(cache)
        with torch.no_grad():  # the base model leaves out the logits
            self._model.base_model(ids[None, length:].to(self._device), cache=cache, use_cache=True)
        return tensors_of(cache)

    def _keys(self, ids: Any, count: int) -> list[bytes]:
        return block_chain(self._root, ids[: count * self._block_tokens], self._block_tokens)

    def _match(self, keys: list[bytes]) -> int:
        return self.link.call(lambda dpu: dpu.match(keys), otherwise=0) if keys else 0

    def _store_blocks(self, tensors: Tensors, keys: list[bytes], generation: int) -> int:
        """Store the blocks that the agent lacks, and count those before the first failure."""
        found = self.link.match_chains([keys], Mark.REFRESH) if keys else None
        stored = 0 if found is None else int(found[0])
        with self._buffer_lock:
            while stored < len(keys) and self.link.is_up:
                part = keys[stored : stored + len(self._rows)]
                for at, name in enumerate(self._form.full):
                    self._blocks[: len(part), at] = self._by_block(tensors[name], stored, len(part))
                rows = self._rows[: self._floats.count_finite(self._rows[: len(part)])]
                if len(rows) < len(part):
                    self.nonfinite.add(len(keys) - stored - len(rows))
                if not len(rows):
                    break
                starts = (stored + np.arange(len(rows))) * self._block_tokens
                kept = unbroken(self.link.store(part[: len(rows)], rows, starts, generation))
                stored += kept
                if kept < len(part):
                    break
        return stored

    def _retrieve_blocks(self, keys: list[bytes]) -> tuple[Tensors, int]:
        """Return the blocks before the first miss, and their count."""
        form, size, loaded = self._form, self._block_tokens, 0
        shape = (1, form.heads, len(keys) * size, form.head_dim)
        tensors = {n: torch.empty(shape, dtype=form.dtype, device=self._device) for n in form.full}
        with self._buffer_lock:
            while loaded < len(keys):
                part = keys[loaded : loaded + len(self._rows)]
                arrived = self._retrieve(part)
                for at, tensor in enumerate(tensors.values() if arrived else ()):
                    self._by_block(tensor, loaded, arrived).copy_(self._blocks[:arrived, at])
                loaded += arrived
                if arrived < len(part):
                    break
        return {name: tensor[:, :, : loaded * size] for name, tensor in tensors.items()}, loaded

    def _retrieve(self, keys: list[bytes]) -> int:
        """Retrieve into the buffer's first rows, and count the blocks before the first miss."""
        rows, nothing = self._rows[: len(keys)], np.zeros(len(keys), np.bool_)
        return unbroken(self.link.call(lambda dpu: dpu.retrieve(keys, rows).ok, otherwise=nothing))

    def _by_block(self, tensor: Any, first: int, count: int) -> Any:
        """A view of some blocks of a layer's keys or values, [block, head, token, element]."""
        size = self._block_tokens
        span = tensor[0, :, first * size : (first + count) * size]
        return span.unflatten(1, (count, size)).transpose(0, 1)


def _length_of(cache: Any) -> int:
    return int(cache.get_seq_length())


def _array(values: Any) -> Any:
    return np.asarray(values.cpu() if isinstance(values, torch.Tensor) else values)


def _flat(tokens: Any) -> Any:
    """Token ids of one prompt, which tokenizers give as [1, tokens]."""
    ids = _array(tokens)
    ids = ids[0] if ids.ndim == 2 and len(ids) == 1 else ids
    if ids.ndim != 1 or (ids.size and ids.dtype.kind not in "iu"):
        raise ConfigError(
            f"a prompt is {ids.dtype} of the shape {ids.shape}; pass one row of token ids, or "
            f"several to load_batch"
        )
    return ids


def _unpadded(prompts: Any) -> list[Any]:
    """The prompts of a list, or of a tokenizer's output."""
    if isinstance(prompts, Mapping) and "attention_mask" in prompts:
        pairs = zip(prompts["input_ids"], prompts["attention_mask"], strict=True)
        return [_flat(ids)[_flat(mask) != 0] for ids, mask in pairs]
    if not isinstance(prompts, list | tuple):
        raise ConfigError(
            f"a {type(prompts).__name__} does not show which tokens are padding; pass a list of "
            f"unpadded prompts, or the tokenizer's whole output with its attention_mask"
        )
    return [_flat(prompt) for prompt in prompts]
