"""The reader reads the tiers of an agent that goes on working."""

from types import SimpleNamespace
from zlib import crc32

import numpy as np
import pytest

from dpu_agent.cache.policy.classic import LruPolicy
from dpu_agent.cache.store import BlockStore
from dpu_agent.core import block_entries
from dpu_agent.data.arena import plain_arena
from dpu_agent.offload.slots import SlotBytes

BLOCK_BYTES, BLOCKS = 4096, 4


@pytest.mark.parametrize("gone", range(BLOCKS))
def test_a_block_that_leaves_memory_before_its_pin_is_left_out(gone, monkeypatch):
    sizes = {"capacity_blocks": BLOCKS, "block_bytes": BLOCK_BYTES}
    store, arena = BlockStore(**sizes, policy=LruPolicy(BLOCKS), seed=1), plain_arena(1 << 16)
    keys = np.random.default_rng(0).integers(256, size=(BLOCKS, 32), dtype=np.uint8)
    blocks = np.tile(keys, BLOCK_BYTES // 32)
    slots, _ = store.reserve(keys, np.full(BLOCKS, BLOCK_BYTES))
    for slot, block in zip(slots.tolist(), blocks, strict=True):
        SlotBytes(store, arena).write(slot, block)
    store.publish(slots, np.array([*map(crc32, blocks)], np.uint32), 0)
    top = SimpleNamespace(store=store, stores=[store], pool=SimpleNamespace(arena=arena))
    tiers, sources = (
        SimpleNamespace(ports=[top], lower=None, files=None),
        SimpleNamespace(saved_ids_of=lambda _: 0),
    )
    reader = block_entries.TierReader(tiers, sources)
    (entries,), pin = reader.walk(), store.hold
    entries["offset"] = np.arange(BLOCKS) * BLOCK_BYTES

    def delete_and_pin(*arguments):
        store.delete(block_entries.key_array(entries[gone : gone + 1]))
        return pin(*arguments)

    monkeypatch.setattr(store, "hold", delete_and_pin)
    is_read = reader.fill(entries, np.zeros(blocks.size, np.uint8))
    assert is_read.tolist() == [number != gone for number in range(BLOCKS)]
    assert store.evictable_blocks == BLOCKS - 1
