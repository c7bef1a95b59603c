"""Turns the blocks that the agent has into vLLM's own KV events, which routers match."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import Any

from vllm.distributed.kv_events import AllBlocksCleared, BlockRemoved, BlockStored
from vllm.v1.core.kv_cache_utils import (
    generate_block_hash_extra_keys,
    maybe_convert_block_hash,
    to_event_extra_keys,
)

from host_driver.integrations.inventory import Inventory, Offer
from host_driver.integrations.vllm.protocol.groups import FULL, CacheGroups
from host_driver.integrations.vllm.scheduler.lookup import StoredParts


class Announcer:
    """Announces blocks of full attention, with one event for each run. Routers match no others."""

    def __init__(
        self, parts: Sequence[StoredParts], groups: CacheGroups, manager: Any, medium: str
    ) -> None:
        """``parts`` has an entry for each group, and ``manager`` is vLLM's ``KVCacheManager``."""
        self._groups = groups
        self._manager = manager
        self._pool = manager.block_pool
        self._medium = medium
        self._inventories = {at: Inventory(parts[at].probe) for at in groups.of_kind(FULL)}
        self._followed: Any = None

    @property
    def is_busy(self) -> bool:
        """Whether events are waiting, or will be soon."""
        return any(each.is_busy for each in self._inventories.values())

    def offer(self, request: Any, suffix: bytes, group: int, blocks: range) -> None:
        """Announce those of a request's blocks that are new and stored."""
        if group not in self._inventories or not blocks:
            return
        self.follow_reset()
        names = self._groups.names(request.block_hashes, suffix, group, blocks)
        hashes = self._groups.hashes(request.block_hashes, group, blocks)
        self._inventories[group].offer(Offer(names, self._events(request, group, blocks), hashes))

    def follow_reset(self) -> None:
        """Start anew, once, if vLLM is about to tell routers to forget all blocks."""
        queued = reversed(self._pool.kv_event_queue)
        last = next((event for event in queued if isinstance(event, AllBlocksCleared)), None)
        if last is not None and last is not self._followed:
            self._followed = last
            self.clear(withdraws=False)

    def clear(self, *, withdraws: bool = True) -> None:
        """Forget all blocks, and with ``withdraws`` announce their removal."""
        for each in self._inventories.values():
            each.clear(withdraws=withdraws)

    def take_events(self) -> Iterator[Any]:
        """Yield the events since the last call."""
        for group, inventory in self._inventories.items():
            # A removal is kept as its hash, which takes less memory than its event.
            for kind, run in groupby(inventory.take_events(), type):
                if kind is BlockStored:
                    yield from run
                else:
                    hashes = list(map(maybe_convert_block_hash, run))
                    yield BlockRemoved(hashes, self._medium, group_idx=group)

    def close(self) -> None:
        """Stop the threads."""
        for each in self._inventories.values():
            each.close()

    def _events(self, request: Any, group: int, blocks: range) -> Callable[[slice], list[Any]]:
        """Copy what the blocks' events need, so that another thread can build them."""
        size = self._groups.each[group].block_tokens
        lora = request.lora_request
        session_id = request.session_id
        with_parent = range(max(blocks.start - 1, 0), blocks.stop)
        hashes = self._groups.hashes(request.block_hashes, group, with_parent)
        tokens = request.all_token_ids[blocks.start * size : blocks.stop * size]
        starts = range(blocks.start * size, blocks.stop * size, size)
        extra_keys = self._extra_keys(request, starts)
        # From vLLM 0.35 on, a hash may cover tokens after its block, for a draft model.
        ahead = []
        if getattr(self._pool, "num_hash_lookahead_tokens", 0):
            ahead = [self._pool.get_lookahead_token_ids(request, start + size) for start in starts]

        def events_of(run: slice) -> list[Any]:
            first = with_parent.index(blocks[run.start])
            own = hashes[first : first + len(blocks[run])]
            stored = BlockStored(
                block_hashes=list(map(maybe_convert_block_hash, own)),
                parent_block_hash=maybe_convert_block_hash(hashes[first - 1]) if first else None,
                token_ids=tokens[run.start * size : run.stop * size],
                block_size=size,
                lora_id=lora.adapter_id if lora else None,
                medium=self._medium,
                lora_name=lora.name if lora else None,
                extra_keys=to_event_extra_keys(extra_keys[run]),
                group_idx=group,
                kv_cache_spec_kind=self._manager.kv_cache_event_metadata[group][0],
                session_id=session_id,
            )
            if ahead:
                stored.lookahead_token_ids = ahead[run]
            return [stored]

        return events_of

    def _extra_keys(self, request: Any, starts: range) -> list[Any]:
        """Return what each block's hash covers beside its tokens."""
        extra_of = getattr(self._pool, "generate_event_extra_keys", generate_block_hash_extra_keys)
        # In a text, only the first block differs from the others, by its salt.
        is_text = not request.mm_features and request.prompt_embeds is None
        asked = starts[:2] if is_text else starts
        keys = [extra_of(request, start, start + starts.step, 0)[0] for start in asked]
        return keys + keys[-1:] * (len(starts) - len(keys))
