"""A lower tier in memory, and the thread that copies blocks into and out of it."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.cache.store import BlockStore
from dpu_agent.segments.io_queue import IoQueue, JobQueue
from dpu_agent.segments.record_batch import RecordBatch
from dpu_agent.segments.requests import Completion, ItemStatus
from dpu_agent.tiers.lower_tier import LowerTier, Mask, WrittenBlocks, fitting_count, reserve_for
from dpu_agent.tiers.memory._block_copy_kernels import copy_blocks
from dpu_agent.tiers.movers.mover import TierMover
from kvlane.capsule import KeyArray
from kvlane.kernels.native.records import Address, Function

_DEPTH = 1
"""One copy thread keeps the order and leaves memory bandwidth for other work."""


class BlockCopies:
    """Copies blocks in the background. A source must not change until its ticket completes."""

    def __init__(self, copier: Address[Function], queue: JobQueue | None = None) -> None:
        """``copier`` is a copy function, such as ``WITHIN_HOST``."""
        self._copier = copier
        self._queue = queue or IoQueue("kvlane-copies", _DEPTH)
        self._tickets = 0
        self._lock = threading.Lock()
        self._done: list[Completion] = []
        self._eventfd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def begin(self, moves: NDArray[np.int64], places: Sequence[int]) -> int:
        """Queue rows of (destination, source, bytes); return a ticket that reports ``places``."""
        self._tickets += 1
        self._queue.submit(partial(self._copy, self._tickets, moves, tuple(places)))
        return self._tickets

    def _copy(self, ticket: int, moves: NDArray[np.int64], places: tuple[int, ...]) -> None:
        statuses: list[ItemStatus] = []
        while len(statuses) < len(moves):
            statuses += [ItemStatus.OK] * copy_blocks(self._copier, moves[len(statuses) :])
            if len(statuses) < len(moves):
                statuses.append(ItemStatus.IO_ERROR)  # skip this block and try the rest
        lengths = tuple(moves[:, 2].tolist())
        with self._lock:
            self._done.append(Completion(ticket, tuple(statuses), places, lengths))
        os.eventfd_write(self._eventfd, 1)

    def poll(self) -> list[Completion]:
        """Return the completions since the last call."""
        with suppress(BlockingIOError):
            os.eventfd_read(self._eventfd)
        with self._lock:
            done, self._done = self._done, []
        return done

    def fileno(self) -> int:
        """Return a descriptor that is readable while completions are waiting."""
        return self._eventfd

    def close(self) -> None:
        """Finish the queued copies and stop the thread."""
        self._queue.close()
        os.close(self._eventfd)


class MemoryTier(LowerTier):
    """A tier whose slots hold the blocks themselves. Nothing in it survives a restart."""

    def __init__(self, store: BlockStore, address: int, copies: BlockCopies) -> None:
        """``address`` is the start of the tier's memory."""
        self.store = store
        self._address = address
        self._copies = copies
        self._lower: TierMover | None = None

    def stand_on(self, lower: TierMover) -> None:
        """Set the mover between this tier and the one below."""
        self._lower = lower

    def keeps(self, keys: KeyArray) -> Mask:
        """Return which keys have a copy here or in the tier below."""
        here = self.has(keys)
        return here if self._lower is None else here | self._lower.lower.keeps(keys)

    def takes(self, lengths: NDArray[np.int64]) -> int:
        """Return how many blocks fit without dropping one that should be demoted further."""
        if self._lower is None or not len(lengths):
            return super().takes(lengths)
        rooms = self.store.shape.rooms_of(lengths)
        has_hole = self.store.make_hole(int(rooms[0]), spares_kept=True)
        return fitting_count(rooms, self.store.open_bytes) if has_hole else 0

    def works(self, now: int) -> bool:
        """Return whether the tier below takes this tier's victims."""
        return self._lower is None or self._lower.works(now)

    def reserve(
        self,
        keys: KeyArray,
        lengths: NDArray[np.int64],
        owners: NDArray[np.int64] | None = None,
        *,
        persistent: bool = False,  # noqa: ARG002
    ) -> SlotArray:
        """Reserve slots, preferring to evict blocks that the tier below has too."""
        if self._lower is None or owners is None:
            return super().reserve(keys, lengths, owners)
        self._lower.make_room(int(self.store.shape.rooms_of(lengths).sum()))
        return reserve_for(self.store, keys, lengths, owners, evicts=False)[0]

    def write(self, records: RecordBatch, slots: SlotArray) -> int:
        """Start copying blocks into reserved slots."""
        targets = self._address + self.store.slot_offset(slots)
        moves = np.column_stack((targets, records.addresses, records.entries["length"]))
        return self._copies.begin(moves, slots.tolist())

    def end_write(self, done: Completion, blocks: WrittenBlocks, now: int) -> None:
        """Publish the copied blocks, and free the slots of failed or deleted ones."""
        is_sound = blocks.are_sound(done)
        self.store.publish(
            blocks.slots[is_sound], blocks.checksums[is_sound].astype(np.uint32), now
        )
        if not is_sound.all():
            self.store.abort(blocks.slots[~is_sound])

    def read(self, slots: SlotArray, addresses: NDArray[np.int64]) -> int:
        """Start copying pinned blocks to these addresses."""
        sources = self._address + self.store.slot_offset(slots)
        moves = np.column_stack((addresses, sources, self.store.lengths(slots)))
        return self._copies.begin(moves, slots.tolist())

    def poll(self, finish: Callable[[Completion], bool], now: int) -> bool:  # noqa: ARG002
        """Report finished copies."""
        known = [finish(done) for done in self._copies.poll()]
        assert all(known), "a copy finished that the mover did not start"
        return bool(known)
