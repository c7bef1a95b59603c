"""The groups of layers in vLLM's cache, and the blocks of each that a hit needs."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from kvlane.errors import ConfigError

FULL, WINDOW, STATE, SCRATCH = "full", "window", "state", "scratch"
"""A hit needs no block of a scratch group, in vLLM's own cache either: a ring buffer is empty at
the end of a block, and vLLM computes a replayed window again."""
_KINDS = {
    "FullAttentionManager": FULL,
    "FullAttentionSpec": FULL,
    "MLAAttentionSpec": FULL,
    "SlidingWindowManager": WINDOW,
    "DFlashSlidingWindowManager": WINDOW,
    "SlidingWindowSpec": WINDOW,
    "SlidingWindowMLASpec": WINDOW,
    "MambaManager": STATE,
    "MambaSpec": STATE,
    "CircularBufferManager": SCRATCH,
    "CircularBufferSpec": SCRATCH,
}
"""By vLLM's exact names, because subclasses keep other blocks."""
_AHEAD = b"ahead"
"""Ends the name of a block that has a later block's hash."""


@dataclass(frozen=True, slots=True)
class Ends:
    """Unfinished blocks, each given by the length of the text that ends within it."""

    tokens: Sequence[int]


@dataclass(frozen=True, slots=True)
class CacheGroup:
    """Layers that share a table of blocks."""

    kind: str
    block_tokens: int
    reach_tokens: int = 0
    """The tokens before a hit's end whose blocks the hit needs; 0 means all."""

    def needed(self, tokens: int) -> range:
        """Return the positions of the blocks that a hit of ``tokens`` needs."""
        first = max(tokens - self.reach_tokens, 0) if self.reach_tokens else 0
        first = tokens if self.kind == SCRATCH else first
        return range(first // self.block_tokens, tokens // self.block_tokens)


@dataclass(frozen=True)
class CacheGroups:
    """All groups of a cache, in vLLM's order."""

    each: tuple[CacheGroup, ...]
    hash_tokens: int
    """The tokens that each of a request's hashes adds."""
    hashes_ahead: int = 0
    """The hashes after a block that its name covers, because a draft model reads ahead."""
    interval_tokens: int | None = 0
    """vLLM's ``prefix_cache_retention_interval``."""
    has_partial_hits: bool = False
    """Whether a hit may also end at a hash within a block, as with ``--prefix-match-unit``.

    Each group then stores its unfinished block, which is named by that hash."""

    @cached_property
    def hit_tokens(self) -> int:
        """A hit of whole blocks is a multiple of so many tokens."""
        return math.lcm(*(group.block_tokens for group in self.each))

    @property
    def step_tokens(self) -> int:
        """Any hit is a multiple of so many tokens."""
        return self.hash_tokens if self.has_partial_hits else self.hit_tokens

    @property
    def is_plain(self) -> bool:
        """Whether there is only full attention, so that each prefix of a hit is a hit."""
        return len(self.each) == 1 and self.each[0].kind == FULL

    def named_tokens(self, num_hashes: int) -> int:
        """Count the tokens whose blocks have names when a request has so many hashes."""
        return max(num_hashes - self.hashes_ahead, 0) * self.hash_tokens

    @cached_property
    def retention_tokens(self) -> int:
        """Windows are also stored at each multiple of so many tokens, unless it is 0."""
        # Without full attention, no lookup shows where prompts part.
        if self.interval_tokens is None or not self.of_kind(FULL):
            return self.interval_tokens or self.hit_tokens
        return self.interval_tokens

    def loaded(self, start: int, end: int) -> list[range]:
        """Return the positions that each group loads, if the engine has ``start`` tokens."""
        return [
            range(max(group.needed(end).start, start // size), -(-end // size))
            for group in self.each
            for size in [group.block_tokens]
        ]

    def of_kind(self, *kinds: str) -> dict[int, CacheGroup]:
        """Return the groups of some kinds, by their numbers."""
        return {at: group for at, group in enumerate(self.each) if group.kind in kinds}

    def hashes(self, block_hashes: Sequence[bytes], group: int, blocks: range) -> Sequence[bytes]:
        """Return vLLM's hashes of a group's blocks; a block has the hash at its end."""
        step = self.each[group].block_tokens // self.hash_tokens
        return block_hashes[(blocks.start + 1) * step - 1 : blocks.stop * step : step]

    def names(
        self, block_hashes: Sequence[bytes], suffix: bytes, group: int, blocks: range | Ends
    ) -> list[bytes]:
        """Return the rank-independent names of a group's blocks."""
        suffix += b"" if self.is_plain else group.to_bytes(4, "big")
        if isinstance(blocks, Ends):
            return [block_hashes[end // self.hash_tokens - 1] + suffix for end in blocks.tokens]
        if self.hashes_ahead and self.each[group].kind != STATE:
            block_hashes, suffix = block_hashes[self.hashes_ahead :], suffix + _AHEAD
        return [each + suffix for each in self.hashes(block_hashes, group, blocks)]


def groups_of(engine: Any, cache: Any) -> CacheGroups:
    """Read vLLM's groups, or raise ``ConfigError`` if a hit could not restore them exactly."""
    kinds = [_kind_of(group) for group in cache.kv_cache_groups]
    if None in kinds or set(kinds) <= {SCRATCH}:
        names = ", ".join(map(_name_of, cache.kv_cache_groups))
        raise ConfigError(
            f"this model's KV cache consists of {names or 'nothing'}; kvlane restores "
            f"full attention, sliding windows and recurrent states. Where local attention is the "
            f"reason, --disable-hybrid-kv-cache-manager makes it full attention"
        )
    settings = engine.cache_config
    if STATE in kinds and not settings.enable_prefix_caching:
        raise ConfigError(
            "vLLM keeps the states of this model's recurrent layers only with prefix caching; "
            "pass --enable-prefix-caching"
        )
    pairs = list(zip(cache.kv_cache_groups, kinds, strict=True))
    sizes = [_block_tokens_of(engine, group) for group, kind in pairs if kind != SCRATCH]
    # The blocks of a scratch group have no hashes, so their own size must not count.
    scratch = CacheGroup(SCRATCH, math.lcm(*sizes))
    each = tuple(
        _group_of(engine, group, kind) if kind != SCRATCH else scratch for group, kind in pairs
    )
    hash_tokens = getattr(settings, "prefix_match_unit", None) or math.gcd(*sizes)
    hashes_ahead = -(-_unhashed_lookahead_tokens(engine) // hash_tokens)
    interval_tokens = getattr(cache, "prefix_cache_retention_interval", None)
    # vLLM resumes within a block only from a state. Drafts and context ranks write ahead or apart.
    has_partial_hits = (
        set(kinds) == {FULL, STATE}
        and hash_tokens < min(sizes) == max(sizes)
        and getattr(engine, "speculative_config", None) is None
        and engine.parallel_config.decode_context_parallel_size == 1
    )
    return CacheGroups(each, hash_tokens, hashes_ahead, interval_tokens, has_partial_hits)


def context_ranks_of(engine: Any, group: Any) -> int:
    """Count the context-parallel ranks that divide the tokens of a group's blocks."""
    ranks = int(engine.parallel_config.decode_context_parallel_size)
    return ranks if ranks > 1 and _holder_of(group).dcp_sharded else 1


def _block_tokens_of(engine: Any, group: Any) -> int:
    return int(_holder_of(group).block_size) * context_ranks_of(engine, group)


def specs_of(group: Any) -> list[Any]:
    """Return the cache specifications of a group's layers; one may stand for all."""
    by_layer = getattr(_holder_of(group), "kv_cache_specs", None)
    return list(by_layer.values()) if by_layer else [_holder_of(group)]


def spec_of(group: Any) -> Any:
    """Return the cache specification of a group's first layer."""
    return specs_of(group)[0]


def _holder_of(group: Any) -> Any:
    # From vLLM 0.35 on, the group holds the per-layer specifications itself.
    return group if hasattr(group, "kv_cache_specs") else group.kv_cache_spec


def _types_of(group: Any) -> list[str]:
    """Return vLLM's own names for how a group's blocks are kept."""
    # From vLLM 0.35 on, only the manager distinguishes windows from full attention.
    if manager := getattr(group, "manager_cls", None):
        return [manager.__name__]
    return list(dict.fromkeys(type(spec).__name__ for spec in specs_of(group)))


def _kind_of(group: Any) -> str | None:
    """Return a group's kind, or None if a hit could not restore it."""
    kind, *others = {_KINDS.get(name) for name in _types_of(group)}
    if others or not getattr(group, "enable_kv_transfer", True):
        return None
    if getattr(_holder_of(group), "prefix_cacheable", True):
        return None if kind == SCRATCH else kind
    # vLLM leaves a window out of its prefix cache only if it replays the end of each hit.
    return SCRATCH if kind in (WINDOW, SCRATCH) else None


def _name_of(group: Any) -> str:
    name = " with ".join(_types_of(group))
    is_cached = getattr(_holder_of(group), "prefix_cacheable", True)
    is_stored = is_cached and getattr(group, "enable_kv_transfer", True)
    return name if is_stored else f"{name} that vLLM does not let a connector store"


def _group_of(engine: Any, group: Any, kind: Any) -> CacheGroup:
    block_tokens = _block_tokens_of(engine, group)
    if kind != WINDOW:
        return CacheGroup(kind, block_tokens, int(kind == STATE))
    if hasattr(group, "sliding_window_reach"):
        reach = group.sliding_window_reach
    else:
        reach = spec_of(group).sliding_window - 1 + spec_of(group).extra_retained_tokens
    return CacheGroup(kind, block_tokens, max(reach, 1))


def _unhashed_lookahead_tokens(engine: Any) -> int:
    """Count the tokens after a block that change a draft model's KV in it, but not its hash."""
    speculation = getattr(engine, "speculative_config", None)
    # From vLLM 0.35 on, the hashes cover these tokens.
    if speculation is None or hasattr(engine, "num_hash_lookahead_tokens"):
        return 0
    return int(engine.num_prefill_lookahead_tokens) if speculation.use_eagle_block_drop() else 0
