"""Turns the blocks that the agent has into vLLM's own KV events, which routers match."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import groupby
from typing import Any

from vllm.distributed.kv_events import AllBlocksCleared, BlockRemoved, BlockStored
from vllm.v1.core.kv_cache_utils import (
    generate_block_hash_extra_keys,
    maybe_convert_block_hash,
    to_event_extra_keys,
)

from host_driver.integrations.inventory import Inventory, Notice
from host_driver.integrations.vllm.groups import FULL, CacheGroups
from host_driver.integrations.vllm.lookup import StoredParts

_MEDIUM = "STORAGE"
"""Dynamo drops other media, and events that have an owner or are remote."""


class Announcer:
    """Announces blocks of full attention. Routers match no others."""

    def __init__(self, parts: StoredParts, groups: CacheGroups, manager: Any) -> None:
        """``manager`` is vLLM's ``KVCacheManager``."""
        self._groups, self._manager, self._pool = groups, manager, manager.block_pool
        self.inventory = Inventory(parts.exist)
        self._followed: Any = None

    def offer(self, request: Any, suffix: bytes, group: int, blocks: range) -> None:
        """Announce those of a request's blocks that are new and stored."""
        if self._groups.each[group].kind != FULL:
            return
        self.follow_reset()
        names = self._groups.names(request.block_hashes, suffix, group, blocks)
        self.inventory.offer(
            {
                name: self._notice(request, group, position)
                for name, position in zip(names, blocks, strict=True)
                if not self.inventory.has(name)
            }
        )

    def follow_reset(self) -> None:
        """Start anew, once, if vLLM is about to tell routers to forget all blocks."""
        queued = reversed(self._pool.kv_event_queue)
        last = next((event for event in queued if isinstance(event, AllBlocksCleared)), None)
        if last is not None and last is not self._followed:
            self._followed = last
            self.inventory.clear(withdraws=False)

    def take_events(self) -> Iterator[Any]:
        """Yield the events since the last call."""
        # A removal is kept as a pair, which takes less memory than its event.
        events = self.inventory.take_events()
        for group, run in groupby(events, lambda e: e[0] if isinstance(e, tuple) else None):
            if group is None:
                yield from run
            else:
                yield BlockRemoved([each for _, each in run], _MEDIUM, group_idx=group)

    def _notice(self, request: Any, group: int, position: int) -> Notice:
        size, lora = self._groups.each[group].block_tokens, request.lora_request
        with_parent = range(max(position - 1, 0), position + 1)
        hashes = self._groups.hashes(request.block_hashes, group, with_parent)
        *parent, own = map(maybe_convert_block_hash, hashes)
        start, end = position * size, (position + 1) * size
        # From vLLM 0.35 on, a hash may cover tokens after its block, for a draft model.
        extra_of = getattr(self._pool, "generate_event_extra_keys", generate_block_hash_extra_keys)
        stored = BlockStored(
            block_hashes=[own],
            parent_block_hash=parent[0] if parent else None,
            token_ids=request.all_token_ids[start:end],
            block_size=size,
            lora_id=lora.adapter_id if lora else None,
            medium=_MEDIUM,
            lora_name=lora.name if lora else None,
            extra_keys=to_event_extra_keys([extra_of(request, start, end, 0)[0]]),
            group_idx=group,
            kv_cache_spec_kind=self._manager.kv_cache_event_metadata[group][0],
        )
        if getattr(self._pool, "num_hash_lookahead_tokens", 0):
            stored.lookahead_token_ids = [self._pool.get_lookahead_token_ids(request, end)]
        return Notice(stored, (group, own))
