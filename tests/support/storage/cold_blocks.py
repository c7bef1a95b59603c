"""Capsule servers over a lower tier that has blocks. The test promotes them in a mover's place."""

from __future__ import annotations

import zlib
from collections.abc import Sequence

import numpy as np

from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.store import BlockStore
from dpu_agent.data.tiering.awaited import AwaitedBlocks
from kvlane.capsule import KeyStatus, Opcode
from tests.support.agent.capsule_host import BLOCK_BYTES, CapsuleHost, ServerRig, key_array

COLD_BLOCKS = 8


def cold_rig(
    *cold_keys: int, hot_keys: tuple[int, ...] = (), warm_keys: tuple[int, ...] = ()
) -> tuple[ServerRig, CapsuleHost]:
    """A rig whose files have some keys, and whose memory has some that its host stored; with
    ``warm_keys`` there is memory between the two, which has those."""
    warm, cold = _new_store() if warm_keys else None, _new_store()
    rig = ServerRig(cold=cold, warm=warm, low_water_blocks=1)
    (host,) = rig.hosts
    if hot_keys:
        positions = range(len(hot_keys))
        host.fill(list(positions))
        rig.ask(host, Opcode.STORE, key_array(*hot_keys), host.descriptors(*positions))
    _add(cold, cold_keys)
    if warm is not None:
        _add(warm, warm_keys)
    return rig, host


def _new_store() -> BlockStore:
    return BlockStore(
        capacity_blocks=COLD_BLOCKS,
        block_bytes=BLOCK_BYTES,
        policy=make_policy("lru", COLD_BLOCKS),
        seed=2,
    )


def _add(store: BlockStore, keys: Sequence[int]) -> None:
    slots, _ = store.reserve(key_array(*keys), np.full(len(keys), BLOCK_BYTES))
    store.publish(slots, np.zeros(len(keys), np.uint32), 0)


def content(key: int) -> np.ndarray:
    """Bytes of the block of a key that lay in the colder tier."""
    return np.full(BLOCK_BYTES, key, np.uint8)


def promote(rig: ServerRig, *keys: int) -> None:
    """Promote blocks into memory, as a mover does."""
    slots, statuses = rig.store.reserve(key_array(*keys), np.full(len(keys), BLOCK_BYTES))
    assert statuses.tolist() == [KeyStatus.OK] * len(keys)
    for key, slot in zip(keys, slots.tolist(), strict=True):
        start = rig.store.slot_offset(slot)
        rig.pool.arena.buffer[start : start + BLOCK_BYTES] = content(key)
    sums = [zlib.crc32(content(key).tobytes()) for key in keys]
    rig.store.publish(slots, np.array(sums, np.uint32), 0)


def refuse(rig: ServerRig, awaited: AwaitedBlocks, *statuses: KeyStatus) -> None:
    """Resume a command with a final status for each awaited key, or OK."""
    rig.server.resume(awaited, 0, refusals=np.array(statuses, np.uint8))
    rig.run()
