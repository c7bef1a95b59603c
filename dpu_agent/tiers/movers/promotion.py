"""Promotion: copying blocks from the lower tier into the upper one.

A block is read straight into a reserved slot and published only after the read has succeeded.
Several commands may wait for the same read. A promotion takes free room and that of blocks with a
copy. A request gets as many blocks as fit and comes again for the rest; only one that gets none
waits in the room queue, so no command waits for room while it holds some.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import compress

import numpy as np

from dpu_agent.cache._demotion_kernels import describe, hold
from dpu_agent.cache.index import key_words
from dpu_agent.data.tiering.room_queue import Need, RoomQueue
from dpu_agent.segments.requests import Completion, ItemStatus
from dpu_agent.tiers.lower_tier import fitting_count, key_rows, present, reserve_for
from dpu_agent.tiers.movers import _rule_kernels as rules
from dpu_agent.tiers.movers.eviction import TierPair, keys_of, rooms_in, select
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.keys import key_names


@dataclass(slots=True)
class Wish:
    """A request to promote blocks and pin them until ``Promotions.end``."""

    keys: KeyArray
    tell: Callable[[Wish], None]
    """Called when each block that found a slot has arrived or failed."""
    may_wait: bool = True
    """False for a caller that holds other pins."""
    missing: int = 0
    pins: list[tuple[int, int]] = field(default_factory=list)
    """The slot and generation of each pinned block."""
    absent: list[bytes] = field(default_factory=list)
    """Keys that the lower tier lacks."""
    is_cut: bool = False
    """True if some blocks have found no slot."""
    refusals: dict[bytes, KeyStatus] = field(default_factory=dict)
    """Keys that are not worth asking for again: unreadable, or without a slot for too long."""

    @property
    def needs_retry(self) -> bool:
        """Whether a finished wish has no block and no refusal, though some blocks found no slot.

        Its other blocks were deleted or evicted meanwhile. Callers would take that for a miss.
        """
        return self.is_cut and self.may_wait and not (self.pins or self.refusals)

    def add(self, part: Wish) -> None:
        """Take over the result of a finished wish for some of the keys."""
        self.is_cut |= part.is_cut
        self.pins += part.pins
        self.refusals |= part.refusals


@dataclass(slots=True)
class _Reading:
    """A block that is being read."""

    key: bytes
    slot: int
    lower_slot: int
    lower_generation: int
    checksum: int
    length: int
    wishes: list[Wish] = field(default_factory=list)
    """The requests that wait for this block; a prefetch starts with none."""
    is_guess: bool = False
    is_unwanted: bool = False
    """True if the read failed or the key was deleted during it."""
    ended: list[Callable[[], None]] = field(default_factory=list)
    """Callbacks for the end of the read, successful or not."""


class Promotions:
    """Reads blocks from the lower tier. It does no I/O itself."""

    def __init__(self, pair: TierPair, queue: RoomQueue) -> None:
        self._queue = queue
        self._pair = pair
        self._upper, self._lower, self._figures = pair.upper, pair.lower, pair.figures
        self._readings: dict[bytes, _Reading] = {}
        self._tickets: dict[int, list[_Reading]] = {}
        self._queued = 0
        self.refused: set[bytes] = set()
        """The keys whose lower copies are being replaced, and count as unreadable."""

    def begin(self, wish: Wish, now: int) -> None:
        """Start promoting a wish's blocks, as many as find a slot."""
        may_read = self._queue.count("promotions") == 0
        if (need := self._serve(wish, now, may_read=may_read, may_wait=True)) is not None:
            self._queued += 1
            self._queue.wait(need, partial(self._take_turn, wish), now)

    def _take_turn(self, wish: Wish, now: int, is_last: bool) -> Need | None:
        need = self._serve(wish, now, may_read=True, may_wait=not is_last)
        if need is None:
            self._queued -= 1
        return need

    def _need_of(self, names: Sequence[bytes], *, has_tried: bool) -> Need:
        """Return the room that unread blocks wait for; none if a writer has the first one's key."""
        rooms = rooms_in(self._upper, self._lower.store, key_rows(names))
        if has_tried and self._upper.make_hole(int(rooms[0])):
            return Need(0, 0, is_promotion=True)
        return Need(int(rooms[0]), int(rooms.sum()), is_promotion=True)

    def _serve(self, wish: Wish, now: int, *, may_read: bool, may_wait: bool) -> Need | None:
        """Pin or read what is possible now; return a need if the wish has nothing and must wait."""
        # Pin the blocks that are here already, so that making room cannot evict them.
        left = self._hold(wish, list(dict.fromkeys(key_names(wish.keys))))
        new = [name for name in left if name not in self._readings]
        is_below = present(self._lower.store, key_rows(new)).tolist()
        wish.absent = [name for name, there in zip(new, is_below, strict=True) if not there]
        wanted = list(compress(new, is_below))
        if self.refused or wish.refusals:  # a replacement may have ended while the wish waited
            wish.refusals = dict.fromkeys(self.refused.intersection(wanted), KeyStatus.NOT_FOUND)
            wanted = [name for name in wanted if name not in self.refused]
        if may_read and wanted:
            self._read(wanted, now)
        unread = [name for name in wanted if name not in self._readings]
        need = self._need_of(unread, has_tried=may_read) if unread else None
        for name in filter(self._readings.__contains__, left):
            self._readings[name].wishes.append(wish)
            wish.missing += 1
        wish.is_cut = bool(unread)
        if wish.is_cut and wish.may_wait and not (wish.pins or wish.missing):
            if may_wait:
                return need
            self._figures.no_room += len(wanted)
            wish.refusals |= dict.fromkeys(wanted, KeyStatus.NO_SPACE)
        if wish.missing == 0:
            wish.tell(wish)
        return None

    @property
    def has_waiting(self) -> bool:
        """Whether a command waits for a slot."""
        return self._queued > 0

    @property
    def has_wishes(self) -> bool:
        """Whether a command waits for a read or a slot."""
        return self.has_waiting or any(reading.wishes for reading in self._readings.values())

    @property
    def is_idle(self) -> bool:
        """Whether nothing is read, and nothing waits."""
        return not (self._readings or self._queued)

    @property
    def guesses_under_way(self) -> int:
        """The number of pending prefetch reads."""
        return sum(reading.is_guess for reading in self._readings.values())

    def guess(self, key: bytes, now: int) -> int:
        """Start prefetching a block; return its length, or 0 if no read was started."""
        if key in self._readings or key in self.refused or present(self._upper, key_rows([key]))[0]:
            return 0
        begun = self._read([key], now)
        for reading in begun:
            reading.is_guess = True
        return sum(reading.length for reading in begun)

    def _read(self, names: Sequence[bytes], now: int) -> list[_Reading]:
        """Reserve upper slots for as many lower blocks as fit, pin those and start reading."""
        store, upper = self._lower.store, self._upper
        keys = key_rows(names)
        rooms = rooms_in(upper, store, keys)
        with self._pair.room_for(keys, int(rooms.sum())):
            found = store.pin(keys[: fitting_count(rooms, upper.free_bytes)], now)
            chosen = np.array([rules.should_promote(False, slot >= 0) for slot in found], np.bool_)
            blocks = describe(store.arrays, found[chosen])
            owners = store.owners(blocks.slots)
            slots, _ = reserve_for(upper, keys_of(blocks), blocks.lengths, owners, evicts=False)
        unused = np.concatenate((found[~chosen & (found >= 0)], blocks.slots[slots < 0]))
        store.unpin(unused, store.generations(unused))
        blocks, slots = select(blocks, slots >= 0), slots[slots >= 0]
        upper.stamps.inherit(slots, store.stamps, blocks.slots)
        columns = slots, blocks.slots, blocks.generations, blocks.checksums, blocks.lengths
        begun = list(map(_Reading, key_names(keys_of(blocks)), *(c.tolist() for c in columns)))
        if begun:
            self._readings.update((reading.key, reading) for reading in begun)
            self._tickets[self._lower.read(blocks.slots, self._pair.addresses(slots))] = begun
        return begun

    def finish(self, done: Completion, now: int) -> bool:
        """Handle a completion; return False if its ticket is not a read's."""
        readings = self._tickets.pop(done.ticket, None)
        if readings is None:
            return False
        lower_slots = [reading.lower_slot for reading in readings]
        self._lower.end_read(done, lower_slots)
        for reading, status, length in zip(readings, done.statuses, done.lengths, strict=True):
            del self._readings[reading.key]
            if status is ItemStatus.IO_ERROR:  # the device may recover, so keep the block
                self._figures.unread += 1
                for wish in reading.wishes:
                    wish.refusals[reading.key] = KeyStatus.NOT_FOUND
                reading.is_unwanted = True
            elif status is not ItemStatus.OK or length != reading.length:
                self._figures.damaged += 1
                self._lower.remove(key_rows([reading.key]), now)
                reading.is_unwanted = True
        self._publish([reading for reading in readings if not reading.is_unwanted], now)
        self._upper.abort(np.array([each.slot for each in readings if each.is_unwanted], np.int64))
        generations = np.array([reading.lower_generation for reading in readings], np.uint32)
        self._lower.store.unpin(np.array(lower_slots), generations)
        self._tell(readings, now)
        return True

    def _publish(self, came: list[_Reading], now: int) -> None:
        wanted = [reading for reading in came if not reading.is_guess]
        slots = np.array([reading.slot for reading in wanted], np.int64)
        checksums = np.array([reading.checksum for reading in wanted], np.uint32)
        self._upper.publish(slots, checksums, now)
        for reading in came:
            self._figures.promoted += 1
            self._figures.promoted_bytes += reading.length
            if reading.is_guess:
                self._upper.publish_guess(reading.slot, reading.checksum, now)
                self._figures.prefetched += 1
                self._figures.prefetched_bytes += reading.length

    def _tell(self, readings: list[_Reading], now: int) -> None:
        """Notify the callers that waited for these reads."""
        ended: dict[int, tuple[Wish, list[bytes]]] = {}
        for reading in readings:
            for tell in reading.ended:
                tell()
            for wish in reading.wishes:
                ended.setdefault(id(wish), (wish, []))[1].append(reading.key)
        for wish, names in ended.values():
            self._hold(wish, names)
            wish.missing -= len(names)
        for wish, _ in ended.values():
            if wish.missing == 0 and wish.needs_retry:
                self.begin(wish, now)
            elif wish.missing == 0:
                wish.tell(wish)

    def _hold(self, wish: Wish, names: Sequence[bytes]) -> list[bytes]:
        """Pin blocks for a wish; return the keys that the upper tier lacks."""
        slots = hold(self._upper.arrays, key_words(key_rows(names)))
        held = slots[slots >= 0]
        generations = self._upper.generations(held)
        self._upper.let_move(held, may=True)  # a wish may wait long, and reads no byte
        wish.pins += zip(held.tolist(), generations.tolist(), strict=True)
        return [names[row] for row in np.flatnonzero(slots < 0).tolist()]

    def end(self, wish: Wish) -> None:
        """Unpin the blocks that were held for this wish."""
        if wish.pins:
            slots, generations = zip(*wish.pins, strict=True)
            self._upper.let_move(np.array(slots), may=False)
            self._upper.unpin(np.array(slots), np.array(generations, np.uint32))
            wish.pins.clear()

    def forget(self, names: Iterable[bytes]) -> None:
        """Keep pending reads of deleted keys from being published."""
        for name in self._readings.keys() & names:
            self._readings[name].is_unwanted = True

    def after_reads(self, keys: KeyArray, tell: Callable[[], None]) -> None:
        """Call ``tell()`` when the pending reads of these blocks have ended. Until then their slots
        are reserved, so a STORE would answer EXISTS."""
        pending = self._readings.keys() & key_names(keys)

        def ended(key: bytes) -> None:
            pending.remove(key)
            if not pending:
                tell()

        for key in pending:
            self._readings[key].ended.append(partial(ended, key))
        if not pending:
            tell()
