"""Divides one rank's cache into the groups of which an integration stores blocks. Sans-IO."""

from __future__ import annotations

import math
from dataclasses import dataclass, replace

from kvlane.errors import ConfigError
from kvlane_tools.model_size import families
from kvlane_tools.model_size.layers import ELEMENT_BYTES, ModelLayers
from kvlane_tools.model_size.rank_cache import RankCache

FULL, WINDOW, STATE = "full", "window", "state"

_COMPRESSING_WINDOW_BLOCK_TOKENS = 64
_INDEXED_RATIOS = 1, 2, 4
_COMPRESSOR_BLOCK_TOKENS = {4: 4, 128: 8}
_COMPRESSOR_SPANS = {4: 2, 128: 1}
"""The spans that a token is compressed into. For each, it has a vector and scores in float32."""


@dataclass(frozen=True, slots=True)
class BlockGroup:
    """Layers whose bytes form one block. A state is stored only once in a prompt."""

    kind: str
    block_tokens: int
    block_bytes: int
    reach_tokens: int = 0
    """The tokens before a hit's end whose blocks the hit needs; 0 means all."""

    def saved_blocks(self, hit_tokens: int) -> int:
        """Count the blocks that are saved between the ends of two hits."""
        return -(-min(self.reach_tokens or hit_tokens, hit_tokens) // self.block_tokens)


def hit_tokens_of(groups: list[BlockGroup]) -> int:
    """A hit is a multiple of so many tokens."""
    return math.lcm(*(group.block_tokens for group in groups))


def groups_of(model: ModelLayers, cache: RankCache, engine: str, tokens: int) -> list[BlockGroup]:
    """Return one rank's groups, for an engine whose own block has ``tokens``."""
    if engine == "vllm":
        divide = _compressed_groups if model.compressed else _paged_groups
        return divide(model, cache, tokens)
    full, windows = model.full * cache.full_bytes, model.windowed * cache.window_bytes
    if engine == "transformers":  # which stores the windows with the state, at a prompt's end
        snapshot = sum(cache.state_parts) + windows * (model.window_tokens - 1)
        states = [BlockGroup(STATE, tokens, snapshot)] if snapshot else []
        return [BlockGroup(FULL, tokens, full * tokens), *states]
    parts = 2 if engine == "sglang" and not model.is_latent else 1  # keys apart from values
    states = [BlockGroup(STATE, tokens, part) for part in cache.state_parts]
    return [BlockGroup(FULL, tokens, (full + windows) * tokens // parts)] * parts + states


def vllm_block_tokens(model: ModelLayers, cache: RankCache, asked: int) -> int:
    """Return the size of vLLM's block, which it enlarges until a layer's part holds a state."""
    step = families.VLLM_BLOCK_TOKENS.get(model.model_type, 1)
    if cache.state_parts and not (model.indexed and asked % step):
        step = max(step, asked)
        return step * -(-sum(cache.state_parts) // (model.recurrent * cache.full_bytes * step))
    if asked % step or (model.compressed and asked > max(step, 128)):
        raise ConfigError(
            f"vLLM's kernels for {model.model_type} take blocks of {step} tokens; "
            f"omit --block-tokens"
        )
    return asked


def _paged_groups(model: ModelLayers, cache: RankCache, tokens: int) -> list[BlockGroup]:
    """vLLM gives all groups about as many layers, and all layers as many bytes a block."""
    index_bytes = model.indexed * (tokens // model.index_tokens) * cache.index_bytes
    whole = BlockGroup(FULL, tokens, model.full * cache.full_bytes * tokens + index_bytes)
    state = BlockGroup(STATE, tokens, sum(cache.state_parts) // (model.recurrent or 1))
    if model.indexed or not (model.windowed or model.recurrent):
        return [whole, *_split(state, model.recurrent, model.full)]
    counts = [count for count in (model.full, model.windowed, model.recurrent) if count]
    most_layers = max(counts) if max(counts) < 1.5 * min(counts) else min(counts)
    attention = [(FULL, model.full, cache.full_bytes), (WINDOW, model.windowed, cache.window_bytes)]
    widest = max(nbytes for _, layers, nbytes in attention if layers)
    groups = []
    for kind, layers, nbytes in attention:
        # A layer whose bytes do not divide the widest gets padding, which is not stored.
        own = tokens if widest % nbytes else tokens * widest // nbytes
        reach = _reach(model.window_tokens) if kind == WINDOW else 0
        groups += _split(BlockGroup(kind, own, own * nbytes, reach), layers, most_layers)
    return groups + _split(state, model.recurrent, most_layers)


def _compressed_groups(model: ModelLayers, cache: RankCache, tokens: int) -> list[BlockGroup]:
    """vLLM keeps the compressed vectors in one group, and the compressors' inputs as windows."""
    ratios = model.compressed
    vectors = {ratio: layers * tokens // ratio for ratio, layers in ratios.items()}
    keys = sum(count for ratio, count in vectors.items() if ratio in _INDEXED_RATIOS)
    full_bytes = sum(vectors.values()) * cache.full_bytes + keys * cache.index_bytes
    groups = [BlockGroup(FULL, tokens, full_bytes)]
    if not model.windowed:
        return groups
    most_layers = _layers_with_least_padding(model)
    own = _COMPRESSING_WINDOW_BLOCK_TOKENS
    window = BlockGroup(WINDOW, own, own * cache.window_bytes, _reach(model.window_tokens))
    groups += _split(window, model.windowed, most_layers)
    for ratio, layers in ratios.items():
        width = model.head_dim + (model.index_dim if ratio in _INDEXED_RATIOS else 0)
        spans, own = _COMPRESSOR_SPANS[ratio], _COMPRESSOR_BLOCK_TOKENS[ratio]
        token_bytes = spans * 2 * width * ELEMENT_BYTES["float32"]
        inputs = BlockGroup(WINDOW, own, own * token_bytes, _reach(spans * ratio))
        groups += _split(inputs, layers, most_layers)
    return groups


def _layers_with_least_padding(model: ModelLayers) -> int:
    """vLLM takes the largest size of groups that leaves the fewest places empty."""
    counts = [model.windowed, *model.compressed.values()]
    if len(set(model.compressed.values())) == 1:  # then the full group counts too
        counts.append(model.indexed)
    sizes = range(model.windowed, model.indexed - 1, -1)
    return min(sizes, key=lambda size: sum(-count % size for count in counts))


def _reach(window_tokens: int) -> int:
    """A window includes the token that is being computed."""
    return max(window_tokens - 1, 1)


def _split(layer: BlockGroup, layers: int, most_layers: int) -> list[BlockGroup]:
    """Deal equal layers to as few groups as ``most_layers`` allows."""
    count = -(-layers // most_layers)
    shares = [len(range(first, layers, count)) for first in range(count)]
    return [replace(layer, block_bytes=share * layer.block_bytes) for share in shares]
