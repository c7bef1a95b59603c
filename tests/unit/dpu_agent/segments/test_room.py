"""A tier whose files are full goes on, in whatever order blocks leave it."""

from __future__ import annotations

import os
import random
import tempfile
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np
import pytest

from dpu_agent.cache.policy.classic import LruPolicy
from dpu_agent.cache.shape import StoreShape
from dpu_agent.cache.store import BlockStore
from dpu_agent.data.tiering.room_state import LONGEST_WAIT_NS
from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.layout import EntryFlags
from dpu_agent.segments.record_batch import RecordBatch
from dpu_agent.segments.requests import Completion, ItemStatus
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.tiers.lower_tier import WrittenBlocks
from dpu_agent.tiers.movers.mover import TierMover
from dpu_agent.tiers.ssd.cold_tier import ColdTier
from dpu_agent.tiers.ssd.found_blocks import found_in
from dpu_agent.tiers.ssd.space import LogSpace
from kvlane.capsule import KeyArray, KeyStatus
from tests.support.storage.faulty_volume import Faults, FaultyVolume
from tests.support.storage.segment_blocks import Memory, key_of
from tests.support.storage.turns import Turns

BLOCK_BYTES = 4096
SEGMENT_BYTES = 256 << 10
SEGMENTS = 32
BLOCKS = SEGMENTS * SEGMENT_BYTES // BLOCK_BYTES
BATCH = 16
WRITTEN = 2 * BLOCKS
PATIENCE = 50
TURN_NS = 5_000_000
ORDERS: dict[str, Callable[[list[int]], object]] = {
    "as written": lambda _: None,
    "any": random.Random(1).shuffle,
    "every seventh": lambda numbers: numbers.sort(key=lambda number: number % 7),
}


def keys_of(numbers: Sequence[int]) -> KeyArray:
    return np.frombuffer(b"".join(map(key_of, numbers)), np.uint8).reshape(-1, 32)


class FullTier:
    """Files and their books, with compaction as soon as it is asked for."""

    def __init__(self, folder: Path, segments: int = SEGMENTS) -> None:
        config = SegmentLogConfig(
            (folder,), segments * SEGMENT_BYTES, SEGMENT_BYTES, BLOCK_BYTES, direct="off"
        )
        self.turns = Turns()
        self.faults = Faults()
        open_volume = partial(FaultyVolume, faults=self.faults)
        self.log = SegmentLog.open(config, open_volume, self.turns.workers())
        shape = StoreShape.of_equal_slots(BLOCKS, BLOCK_BYTES)
        self.store = BlockStore.lowest(shape, LruPolicy(BLOCKS), 1)
        self.tier = ColdTier(self.store, self.log, partial(LogSpace, self.log))
        (self.reclaimer,) = self.tier.space.reclaimers
        self.loaded = self.tier.load(found_in(self.log), 0)
        self.memory = Memory(BATCH * BLOCK_BYTES)
        self.now = 0

    def reclaim(self) -> bool:
        self.reclaimer.wakeup.clear()
        return self.reclaimer.step()

    def put(self, numbers: Sequence[int]) -> None:
        """Have blocks written; none may be refused."""
        assert self.takes(numbers), numbers

    def takes(self, numbers: Sequence[int], flags: int = 0) -> bool:
        self.now += 1
        slots = self.tier.reserve(keys_of(numbers), np.full(len(numbers), BLOCK_BYTES))
        assert (slots >= 0).all()
        records = [
            replace(self.memory.record(number, 1, BLOCK_BYTES, at * BLOCK_BYTES), flags=flags)
            for at, number in enumerate(numbers)
        ]
        batch = RecordBatch.checked(records, BLOCK_BYTES)
        done = self.wait(self.tier.write(batch, slots))
        checksums, are_deleted = batch.entries["checksum"], np.zeros(len(slots), np.bool_)
        blocks = WrittenBlocks(np.arange(len(slots)), slots, checksums, are_deleted)
        self.tier.end_write(done, blocks, self.now)
        return set(done.statuses) == {ItemStatus.OK}

    def fill_with_persistent(self) -> list[int]:
        """Take the spare segments too, as a restore may."""
        first = 0
        while self.takes(range(first, first + BATCH), EntryFlags.PERSISTENT):
            first += BATCH
        return self.there(first + BATCH)

    def wait(self, ticket: int) -> Completion:
        while True:
            ended = self.step()
            if ticket in ended:
                return ended[ticket]

    def step(self) -> dict[int, Completion]:
        """Do the work of an agent's threads; return the completions by ticket."""
        ended: dict[int, Completion] = {}

        def note(done: Completion) -> bool:
            ended[done.ticket] = done
            return False

        while self.turns.perform():
            pass
        self.tier.poll(note, self.now)
        while self.reclaimer.wakeup.is_set():
            if self.reclaim():
                self.tier.poll(note, self.now)
        return ended

    def read(self, numbers: Sequence[int]) -> None:
        """The policy sees that they are wanted, in this order."""
        for number in numbers:
            self.now += 1
            slots = self.store.pin(keys_of([number]), self.now)
            self.store.unpin(slots, self.store.generations(slots))

    def delete(self, numbers: Sequence[int]) -> None:
        """One by one, so that each takes as much room as it can."""
        told: list[bool] = []
        for number in numbers:
            self.tier.remove(keys_of([number]), self.now)
            self.tier.bury(keys_of([number]), told.append)
            for _ in range(PATIENCE):
                self.step()
                if told:
                    break
            assert told, "nothing is ever free again"
            assert told.pop()

    def there(self, most: int) -> list[int]:
        found = self.store.exist(keys_of(range(most))) == KeyStatus.OK
        return [int(number) for number in np.flatnonzero(found)]


@pytest.fixture
def folder() -> Iterator[Path]:
    """In memory where that can be: nothing here is about what a device keeps."""
    memory = "/dev/shm" if os.access("/dev/shm", os.W_OK) else None
    with tempfile.TemporaryDirectory(prefix="kvlane-room-", dir=memory) as name:
        yield Path(name)


@pytest.mark.slow
@pytest.mark.parametrize("order", ORDERS)
def test_a_full_tier_takes_blocks_and_deletes(folder: Path, order: str) -> None:
    full = FullTier(folder)
    for first in range(0, WRITTEN, BATCH):
        if first % (BLOCKS // 2) == 0:
            numbers = full.there(first + 1)
            ORDERS[order](numbers)
            full.read(numbers)
        full.put(range(first, first + BATCH))
    kept = full.there(WRITTEN)
    assert len(kept) > 0.75 * BLOCKS
    usage = full.log.usage()
    assert usage.compacted_bytes < 2 * usage.user_bytes
    doomed = [*kept[::5], *(number for number in range(BLOCKS) if number not in kept)]
    full.delete(doomed)
    left = full.there(WRITTEN)
    full.log.close()
    full = FullTier(folder)
    found = full.there(WRITTEN)
    assert set(left) <= set(found)
    assert not set(doomed) & set(found)
    full.log.close()


@pytest.mark.slow
def test_deletes_in_files_full_of_persistent_blocks_evict_none(folder: Path) -> None:
    """Deletes are spread evenly, so no segment is worth compacting for a long time."""
    full = FullTier(folder)
    stored = full.fill_with_persistent()
    doomed = [*stored[::14], *stored[7::14]]
    full.delete(doomed)
    assert full.tier.slots.evicted_persistent == 0
    full.log.close()
    full = FullTier(folder)
    assert set(full.there(BLOCKS)) == set(stored) - set(doomed)
    full.log.close()


def test_few_files_refuse_a_delete_and_evict_no_persistent_block(folder: Path) -> None:
    full, told = FullTier(folder, segments=8), []
    stored = full.fill_with_persistent()

    def delete(numbers: Sequence[int]) -> bool:
        full.tier.remove(keys_of(numbers), full.now)
        full.tier.bury(keys_of(numbers), told.append)
        while not told:
            full.now += LONGEST_WAIT_NS // 8
            full.step()
        return told.pop()

    refused = [number for number in stored[::28] if not delete([number])]
    assert refused
    assert delete([*stored[:BATCH], *refused])
    assert full.tier.slots.evicted_persistent == 0
    full.log.close()
    full = FullTier(folder, segments=8)
    assert set(full.there(BLOCKS)) == set(stored[BATCH:]) - set(stored[::28])
    full.log.close()


@pytest.mark.slow
def test_a_disk_that_others_fill_costs_no_persistent_block(folder: Path) -> None:
    full, count = FullTier(folder), BLOCKS // 3 // BATCH * BATCH
    for first in range(0, count, BATCH):
        full.put(range(first, first + BATCH))
    marked: list[bool] = []
    full.tier.promise(keys_of(promised := range(0, count, 2)), lambda: marked.append(True))
    while full.turns.perform():
        pass
    full.tier.poll(lambda _: False, 0)
    assert marked
    full.faults.no_new_files = True
    for number in range(count, 2 * count):
        full.takes([number])
    assert set(promised) <= set(full.there(count)) < set(range(count))
    full.log.close()


@pytest.mark.slow
def test_what_a_device_has_stays_when_it_takes_no_more(folder: Path) -> None:
    """However many more blocks come; they would evict readable blocks for nothing."""
    full = FullTier(folder)
    for first in range(0, BLOCKS, BATCH):
        full.put(range(first, first + BATCH))
    full.faults.fail_writes = 1 << 30
    with pytest.raises(AssertionError):
        full.put(range(BLOCKS, BLOCKS + BATCH))
    before = full.there(WRITTEN)
    for first in range(BLOCKS, WRITTEN, BATCH):
        keys = keys_of(range(first, first + BATCH))
        assert set(full.tier.reserve(keys, np.full(BATCH, BLOCK_BYTES)).tolist()) == {-1}
    assert full.there(WRITTEN) == before
    assert len(before) > 0.7 * BLOCKS
    full.log.close()


@pytest.mark.slow
@pytest.mark.parametrize("turns", [1, 8])
def test_blocks_that_come_faster_than_few_files_are_emptied_wait(folder: Path, turns: int) -> None:
    """Compaction has its turn after so many of the mover, and frees a file in two."""
    full = FullTier(folder, segments=8)
    hot = BlockStore(
        capacity_blocks=BATCH, block_bytes=BLOCK_BYTES, policy=LruPolicy(BATCH), seed=2
    )
    memory = Memory(BATCH * BLOCK_BYTES)
    mover = TierMover(hot, full.tier, memory.address)
    checksum = memory.record(0, 1, BLOCK_BYTES).checksum
    memory.bytes[:] = np.tile(memory.bytes[:BLOCK_BYTES], BATCH)
    turn = 0
    for first in range(0, WRITTEN, BATCH):
        keys = keys_of(range(first, first + BATCH))
        slots, _ = hot.reserve(keys, np.full(BATCH, BLOCK_BYTES))
        hot.publish(slots, np.full(BATCH, checksum, np.uint32), turn)
        told: list[bool] = []
        mover.keep(keys, lambda told=told: told.append(True), persistent=False)
        while not told:
            turn += 1
            mover.step(turn * TURN_NS)
            while full.turns.perform():
                pass
            if turn % turns == 0 and full.reclaimer.wakeup.is_set():
                full.reclaim()
        assert full.tier.has(keys).all(), first
        hot.delete(keys)
    assert mover.figures.dropped == 0
    assert len(full.there(WRITTEN)) > 0.5 * 8 * SEGMENT_BYTES // BLOCK_BYTES
    full.log.close()
