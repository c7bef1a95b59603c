"""The groups of layers in vLLM's cache, and the blocks of each that a hit needs."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from kvlane.errors import ConfigError

FULL, WINDOW, STATE = "full", "window", "state"
_KINDS = {
    "FullAttentionManager": FULL,
    "FullAttentionSpec": FULL,
    "MLAAttentionSpec": FULL,
    "SlidingWindowManager": WINDOW,
    "SlidingWindowSpec": WINDOW,
    "MambaManager": STATE,
    "MambaSpec": STATE,
}
"""By vLLM's exact names, because subclasses keep other blocks."""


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
        return range(first // self.block_tokens, tokens // self.block_tokens)


@dataclass(frozen=True)
class CacheGroups:
    """All groups of a cache, in vLLM's order."""

    each: tuple[CacheGroup, ...]
    hash_tokens: int
    """The tokens that each of a request's hashes adds."""

    @cached_property
    def hit_tokens(self) -> int:
        """A hit is a multiple of so many tokens."""
        return math.lcm(*(group.block_tokens for group in self.each))

    @property
    def is_plain(self) -> bool:
        """Whether there is only full attention, so that each prefix of a hit is a hit."""
        return len(self.each) == 1 and self.each[0].kind == FULL

    def hashes(self, block_hashes: Sequence[bytes], group: int, blocks: range) -> Sequence[bytes]:
        """Return vLLM's hashes of a group's blocks; a block has the hash at its end."""
        step = self.each[group].block_tokens // self.hash_tokens
        return block_hashes[(blocks.start + 1) * step - 1 : blocks.stop * step : step]

    def names(
        self, block_hashes: Sequence[bytes], suffix: bytes, group: int, blocks: range
    ) -> list[bytes]:
        """Return the rank-independent names of a group's blocks."""
        suffix += b"" if self.is_plain else group.to_bytes(4, "big")
        return [each + suffix for each in self.hashes(block_hashes, group, blocks)]


def groups_of(engine: Any, cache: Any) -> CacheGroups:
    """Read vLLM's groups, or raise ``ConfigError`` if a hit could not restore them exactly."""
    names = [_name_of(group) for group in cache.kv_cache_groups]
    if not names or not _KINDS.keys() >= set(names):
        raise ConfigError(
            f"this model's KV cache consists of {', '.join(names) or 'nothing'}; kvlane restores "
            f"full attention, sliding windows and recurrent states. Where local attention is the "
            f"reason, --disable-hybrid-kv-cache-manager makes it full attention"
        )
    parallel, settings = engine.parallel_config, engine.cache_config
    if parallel.decode_context_parallel_size > 1 or parallel.prefill_context_parallel_size > 1:
        raise ConfigError("kvlane does not know blocks that are split over context-parallel ranks")
    each = tuple(map(_group_of, cache.kv_cache_groups, names))
    if any(group.kind == STATE for group in each) and not settings.enable_prefix_caching:
        raise ConfigError(
            "vLLM keeps the states of this model's recurrent layers only with prefix caching; "
            "pass --enable-prefix-caching"
        )
    finest = math.gcd(*(group.block_tokens for group in each))
    return CacheGroups(each, getattr(settings, "prefix_match_unit", None) or finest)


def spec_of(group: Any) -> Any:
    """Return the cache specification of a group's first layer."""
    by_layer = getattr(_holder_of(group), "kv_cache_specs", None)
    return next(iter(by_layer.values())) if by_layer else _holder_of(group)


def _holder_of(group: Any) -> Any:
    # From vLLM 0.35 on, the group holds the per-layer specifications itself.
    return group if hasattr(group, "kv_cache_specs") else group.kv_cache_spec


def _name_of(group: Any) -> str:
    """vLLM's own name for how a group's blocks are kept."""
    # From vLLM 0.35 on, only the manager distinguishes windows from full attention.
    manager = getattr(group, "manager_cls", None)
    name = manager.__name__ if manager else type(spec_of(group)).__name__
    is_cached = getattr(_holder_of(group), "prefix_cacheable", True)
    is_stored = is_cached and getattr(group, "enable_kv_transfer", True)
    return name if is_stored else f"{name} that vLLM does not let a connector store"


def _group_of(group: Any, name: str) -> CacheGroup:
    kind, holder = _KINDS[name], _holder_of(group)
    if kind != WINDOW:
        return CacheGroup(kind, holder.block_size, int(kind == STATE))
    if hasattr(group, "sliding_window_reach"):
        reach = group.sliding_window_reach
    else:
        reach = spec_of(group).sliding_window - 1 + spec_of(group).extra_retained_tokens
    return CacheGroup(kind, holder.block_size, max(reach, 1))
