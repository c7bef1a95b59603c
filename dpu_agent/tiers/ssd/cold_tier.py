"""A lower tier on a storage medium: block locations, and eviction when space runs short.

A block store holds the metadata, and a parallel array maps each slot to a location on the medium.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from contextlib import ExitStack
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache._demotion_kernels import evict_in_turn, peek
from dpu_agent.cache._slot_kernels import pins
from dpu_agent.cache._source_kernels import SHARE_MASK
from dpu_agent.cache.index import key_words
from dpu_agent.cache.policy.base import ANYBODY, SlotArray
from dpu_agent.cache.policy.tenant_shares import TenantShares
from dpu_agent.cache.store import BlockStore
from dpu_agent.segments.layout import EntryFlags
from dpu_agent.segments.locations import NOWHERE
from dpu_agent.segments.record_batch import RecordBatch
from dpu_agent.segments.requests import Completion, ItemStatus, Read
from dpu_agent.tiers.lower_tier import (
    LowerTier,
    Mask,
    WrittenBlocks,
    key_rows,
    reserve_for,
    soonest,
)
from dpu_agent.tiers.ssd.found_blocks import FoundBlocks, Worth
from dpu_agent.tiers.ssd.medium import DurableNotes, Medium, RecentMoves, Told, newest_of
from kvlane.capsule import KeyArray
from kvlane.key_names import key_names
from kvlane.limits import KEY_BYTES

_LEAVING_FOR_ONE = 2
"""Bytes evicted per new byte while space is short: a segment is freed only when mostly dead."""
_MOST_REFUSED = 64
"""The most refused blocks that one retry evicts for; their arrival caused evictions already."""
_LOADED_AT_ONCE, _EVICTED_AT_ONCE = 4096, 256
_NO_SLOTS = np.zeros(0, np.bool_)
_PERSISTENT, _UNSURE = int(EntryFlags.PERSISTENT), int(EntryFlags.UNSURE)


class _Copy(NamedTuple):
    """A block's record on the medium."""

    location: int
    length: int
    checksum: int
    is_promised: bool
    stamp: int


class TenantIds(NamedTuple):
    """Translates between the owners of a running agent and the ids that the files record."""

    id_of: Callable[[int], int] = lambda _owner: 0
    owner_of: Callable[[int], int] = lambda _id: ANYBODY


class ColdTier(LowerTier):
    """The lowest tier. All writes to it are durable."""

    def __init__(
        self,
        store: BlockStore,
        medium: Medium,
        full: Callable[[], None] = lambda: None,
        is_short: Callable[[int], bool] = lambda _: False,
        takes_blocks: Callable[[], bool] = lambda: True,
        has_room: Callable[[], bool] = lambda: True,
        is_squeezed: Callable[[], bool] = lambda: False,
        promised: Mask | None = None,
    ) -> None:
        """The callbacks connect the tier to its medium's space management.

        ``full()`` is called when the medium is out of space. ``is_short(nbytes)`` says whether to
        evict before a write even though room is free. While ``takes_blocks()`` is false, nothing
        is written or evicted. While ``has_room()`` is false, the medium would refuse writes.
        While ``is_squeezed()`` is true, no block that may be persistent is evicted for space.
        ``promised`` gets the marks of the persistent blocks' slots, for the eviction policy.
        """
        self.store = store
        self._medium = medium
        self._full = full
        self._removals = DurableNotes(medium.bury, self._make_room_for_removal)
        self._marks = DurableNotes(medium.mark, full)
        self._restamps = DurableNotes(self._restamp, full)
        self._notes = self._removals, self._marks, self._restamps
        self.tenants = TenantIds()
        self._is_short = is_short
        self._takes_blocks = takes_blocks
        self._has_room, self._is_squeezed = has_room, is_squeezed
        self._unsure = np.zeros(store.capacity_blocks, np.bool_)
        """Marks the blocks from files of version 1, which may be persistent."""
        self.locations = np.zeros(store.capacity_blocks, np.int64)
        """0 is ``NOWHERE``, so slots that were never used take no memory. Lanes read it too."""
        self.unreadable = np.zeros(store.capacity_blocks, np.bool_)
        """Marks the slots whose last read or mark has failed. Lanes read it too."""
        self._former: dict[int, _Copy] = {}
        """Unreadable copies, by the slot of the replacement that is being written."""
        self._promised = np.zeros(store.capacity_blocks, np.bool_) if promised is None else promised
        self._promised_lengths = np.zeros(store.capacity_blocks, np.uint32)
        """A slot may have its next block by the time that the mark of an evicted one goes."""
        self._promised_bytes = 0
        self._had_promised = False
        """Whether any block has been persistent. Until then the store may choose all victims."""
        self.evicted_promised = 0
        """The number of persistent blocks that were evicted."""
        self.unchanged: set[bytes] = set()
        """The keys whose copies no write replaces, because the successor may still be withdrawn."""
        self.discarded_promised = 0
        """The number of persistent and held blocks that did not fit at the start."""
        self.spares_promised = False
        """Whether persistent and held blocks, like cache, evict no persistent block."""
        self.has_replicas: Callable[[], bool] = lambda: False
        """While true, they evict the cache of any share instead. All replicas would go together."""
        self._moves, self._polled_at = RecentMoves(), 0
        self._turns: dict[int, int] = {}
        """The ``RecentMoves`` turn of each pending write, by ticket."""

    def load(
        self,
        found: FoundBlocks,
        now: int,
        held_keys: Callable[[], Container[bytes]] = set,
        record_loss: Callable[[int], None] = lambda _blocks: None,
    ) -> int:
        """Index the medium's blocks, the oldest first; delete and count any that do not fit.

        ``held_keys()`` gives the keys of held blocks. It is asked only if some block must go.
        ``record_loss(blocks)`` counts the persistent and held ones before any block is deleted.
        """
        rows, owners = found.oldest_first, found.owners(self.tenants.owner_of)
        worths = None if found.fit(self.store.shape) else found.worths(held_keys())
        if worths is not None:
            rows = rows[found.chosen_for(self.store, worths, owners)[rows]]
        is_unfit = np.ones(len(found.blocks), np.bool_)
        for first in range(0, len(rows), _LOADED_AT_ONCE):
            blocks = found.blocks.take(some := rows[first : first + _LOADED_AT_ONCE])
            is_unfit[some] = ~self._load_some(blocks, owners[blocks["tenant"]], now)
        if not is_unfit.any():
            return 0
        worths = found.worths(held_keys()) if worths is None else worths
        self.discarded_promised = int(np.count_nonzero(worths[is_unfit] != Worth.CACHE))
        if self.discarded_promised:
            record_loss(self.discarded_promised)
        unfit = found.blocks["location"][is_unfit]
        for first in range(0, len(unfit), _LOADED_AT_ONCE):
            self._forget(unfit[first : first + _LOADED_AT_ONCE].tolist())
        return len(unfit)

    def _load_some(self, blocks: Any, owners: NDArray[np.int64], now: int) -> Mask:
        """Index blocks for which there is room, and return those that the policy has taken."""
        keys = blocks["key"].copy().view(np.uint8).reshape(-1, KEY_BYTES)
        slots, _ = reserve_for(self.store, keys, blocks["length"].astype(np.int64), owners)
        has_slot: Mask = slots >= 0
        slots, blocks = slots[has_slot], blocks.compress(has_slot)
        self._set_promised(slots[blocks["flags"] & _PERSISTENT != 0], is_promised=True)
        self._unsure[slots[blocks["flags"] & _UNSURE != 0]] = True
        self.locations[slots] = blocks["location"]
        self.store.stamps.assign(slots, blocks["stamp"])
        self.store.publish(slots, blocks["checksum"], now)
        return has_slot

    def _set_promised(self, slots: SlotArray, *, is_promised: bool) -> None:
        """Change the marks of slots. Those that gain one must be reserved or published."""
        if not len(slots := slots[self._promised[slots] != is_promised]):
            return
        slots = np.unique(slots)
        if is_promised:
            self._promised_lengths[slots], self._had_promised = self.store.lengths(slots), True
        self._promised[slots] = is_promised
        nbytes = int(self.store.shape.rooms_of(self._promised_lengths[slots]).sum())
        self._promised_bytes += nbytes if is_promised else -nbytes

    def _follow(self, moved: Sequence[tuple[int, int]]) -> None:
        """Update the locations of blocks that compaction has moved."""
        new_of = dict(moved)
        self._moves.tell(moved)
        for slot, copy in self._former.items():
            self._former[slot] = copy._replace(location=newest_of(new_of, copy.location))
        # Look up by key: a search by location would scan all slots.
        slots = self._slots_of(key_rows(self._medium.keys_at(list(new_of))))
        for slot in slots[slots >= 0].tolist():
            self.locations[slot] = newest_of(new_of, int(self.locations[slot]))

    def has_room(self) -> bool:
        """Return whether to retry refused writes now."""
        return self._has_room() or not self._takes_blocks()

    def make_room_for(self, slots: SlotArray, are_persistent: Mask) -> Mask:
        """Evict for refused writes; return the cache among them if no other cache can leave."""
        lengths, owners = self.store.lengths(slots), self.store.owners(slots)
        is_dropped = np.zeros(len(slots), np.bool_)
        if self._lacks_cache(int(self.store.shape.rooms_of(lengths[:_MOST_REFUSED]).sum()), owners):
            keys = self.store.arrays.by_key.keys[slots].view(np.uint8)
            renewed = [slot for slot, copy in self._former.items() if copy.is_promised]
            is_dropped = ~(are_persistent | np.isin(slots, renewed) | self._are_held(keys, lengths))
            if not is_dropped.all():
                self._evict(1)  # alone, because the next look may find room
        self._full()
        return is_dropped

    def _are_held(self, keys: KeyArray, lengths: NDArray[np.int64]) -> Mask:
        held = self.store.held
        return np.zeros(len(keys), np.bool_) if held is None else held.protects(keys, lengths)

    def reserve(
        self,
        keys: KeyArray,
        lengths: NDArray[np.int64],
        owners: NDArray[np.int64] | None = None,
        *,
        persistent: bool = False,
    ) -> SlotArray:
        """Reserve slots, and delete from the medium the blocks that this evicts.

        Cache never evicts a persistent block. A held block does so only for lack of any other room.
        """
        if not self._takes_blocks():
            return np.full(len(keys), -1)
        owners = np.full(len(keys), ANYBODY) if owners is None else owners
        # Do this first, so that the evictions below cannot choose these copies.
        aside, rooms = self._set_aside(keys), lengths.copy()
        for row, copy in aside.items():  # it needs its slot again if the write fails
            rooms[row] = max(rooms[row], copy.length)
        if len(keys) and self._is_short(int(lengths.sum())):
            nbytes = _LEAVING_FOR_ONE * int(self.store.shape.rooms_of(lengths).sum())
            heeds_shares = not (persistent and self.has_replicas())
            self._evict(nbytes, owners if heeds_shares else None, spares=not persistent)
        spares = np.full(len(keys), self.spares_promised)
        if self._had_promised and not persistent and self._lacking_bytes(rooms) > 0:
            is_cache = ~self._are_held(keys, lengths)
            is_cache[[row for row, copy in aside.items() if copy.is_promised]] = False
            spares |= is_cache
        if self._had_promised and self.has_replicas():
            while self._evict(self._lacking_bytes(rooms[~spares])):
                pass
            spares[:] = True
        if not spares.any():
            slots = self._reserve_evicting(keys, rooms, owners)
        else:
            slots, is_aside = np.full(len(keys), -1), np.zeros(len(keys), np.bool_)
            is_aside[list(aside)] = True
            if len(rows := np.flatnonzero(~spares)):
                slots[rows] = self._reserve_evicting(keys[rows], rooms[rows], owners[rows])
            slots[spares] = self._reserve_sparing(
                keys[spares], rooms[spares], owners[spares], is_aside[spares]
            )
        for row, copy in aside.items():
            if slots[row] >= 0:
                self._former[int(slots[row])] = copy
            else:
                self._put_back(keys[row : row + 1], owners[row : row + 1], copy)
        return slots

    def _put_back(self, key: KeyArray, owner: NDArray[np.int64], copy: _Copy) -> None:
        """Index a copy again, whose replacement has found no room."""
        slots, _ = reserve_for(self.store, key, np.array([copy.length]), owner, evicts=False)
        if slots[0] < 0:  # another block of this batch has taken its room
            self.evicted_promised += copy.is_promised
            self._forget([copy.location])
            return
        self._restore(int(slots[0]), copy)
        self.locations[slots] = copy.location
        self.store.publish(slots, np.array([copy.checksum], np.uint32), self._polled_at)

    def _reserve_evicting(
        self, keys: KeyArray, lengths: NDArray[np.int64], owners: NDArray[np.int64]
    ) -> SlotArray:
        """Let the store evict any block that is not held."""
        displaced = self.store.displaced_blocks
        slots = super().reserve(keys, lengths, owners)
        freed = self.store.freed_last(self.store.displaced_blocks - displaced)
        self._discard_evicted(np.concatenate((slots[slots >= 0], freed)))
        return slots

    def _reserve_sparing(
        self, keys: KeyArray, lengths: NDArray[np.int64], owners: NDArray[np.int64], is_aside: Mask
    ) -> SlotArray:
        """Evict cache first, and then take only free slots.

        The rows ``is_aside`` have just given their slots up, so the others get none unless they do.
        """
        while self._evict(self._lacking_bytes(lengths), owners, spares=True):
            pass
        slots = np.full(len(keys), -1)
        for rows in filter(np.any, (is_aside, ~is_aside)):
            slots[rows], _ = reserve_for(
                self.store, keys[rows], lengths[rows], owners[rows], evicts=False
            )
            if (slots[rows] < 0).any():
                break
        return slots

    def _lacking_bytes(self, lengths: NDArray[np.int64]) -> int:
        """Return the room that must leave the index before these blocks fit into it."""
        rooms = self.store.shape.rooms_of(lengths)
        slotless_bytes = int(rooms[self.store.free_slots :].sum())
        return max(int(rooms.sum()) - self.store.free_bytes, slotless_bytes)

    def location(self, slot: int) -> int:
        """Return the location of a pinned block on the medium."""
        return int(self.locations[slot])

    def write(self, records: RecordBatch, slots: SlotArray) -> int:
        """Append blocks to the medium durably, with their tenants; return a ticket."""
        entries, owners = records.entries, self.store.owners(slots)
        for owner in set(owners.tolist()):
            entries["tenant"][owners == owner] = self.tenants.id_of(owner)
        entries["stamp"] = self.store.stamps.of(slots)
        if renewed := [slot for slot, copy in self._former.items() if copy.is_promised]:
            entries["flags"][np.isin(slots, renewed)] |= _PERSISTENT
        self._set_promised(slots, is_promised=False)
        self._set_promised(slots[entries["flags"] != 0], is_promised=True)
        turn = self._moves.begin()
        ticket = self._medium.append(records, durable=True)
        self._turns[ticket] = turn
        return ticket

    def end_write(self, done: Completion, blocks: WrittenBlocks, now: int) -> None:
        """Publish the written blocks, and discard all records of blocks deleted meanwhile."""
        newest = [*map(self._moves.newest, done.locations)] if self._moves else done.locations
        for slot, copy in self._former.items():
            self._former[slot] = copy._replace(location=self._moves.newest(copy.location))
        self._moves.end(self._turns.pop(done.ticket))
        slots, places = blocks.slots, np.array(newest, np.int64)[blocks.positions]
        checksums, is_kept = blocks.checksums.astype(np.uint32), blocks.are_sound(done)
        for row in np.isin(slots, list(self._former)).nonzero()[0].tolist() if self._former else ():
            former = self._former.pop(slot := slots.item(row))
            if is_kept[row]:
                self._trim(slot, done.lengths[blocks.positions[row]])
            elif done.statuses[blocks.positions[row]] is ItemStatus.OK:  # and deleted since
                self._forget([former.location])
            else:  # the write failed, and an unreadable copy is better than none
                self._restore(slot, former)
                places[row], checksums[row], is_kept[row] = former.location, former.checksum, True
        self.locations[slots[is_kept]] = places[is_kept]
        self.store.publish(slots[is_kept], checksums[is_kept], now)
        if not is_kept.all():
            self._set_promised(slots[~is_kept], is_promised=False)
            self.store.abort(slots[~is_kept])
            self._forget(places[~is_kept & done.have(ItemStatus.OK)[blocks.positions]].tolist())

    def _restore(self, slot: int, former: _Copy) -> None:
        self._trim(slot, former.length)
        self._set_promised(np.array([slot]), is_promised=former.is_promised)
        self.unreadable[slot] = True
        self.store.stamps.assign(np.array([slot]), np.array([former.stamp]))

    def _trim(self, slot: int, length: int) -> None:
        was_promised = bool(self._promised[slot])
        self._set_promised(np.array([slot]), is_promised=False)
        self.store.trim(slot, length)
        self._set_promised(np.array([slot]), is_promised=was_promised)

    def read(self, slots: SlotArray, addresses: NDArray[np.int64]) -> int:
        """Start reading pinned blocks from the medium."""
        places, lengths = map(self.location, slots), self.store.lengths(slots).tolist()
        return self._medium.read(list(map(Read, places, addresses.tolist(), lengths)))

    def end_read(self, done: Completion, slots: Sequence[int]) -> None:
        """Mark copies with an I/O error as doubtful until they are read or replaced."""
        for slot, status in zip(slots, done.statuses, strict=True):
            if status in (ItemStatus.IO_ERROR, ItemStatus.OK):
                self.unreadable[slot] = status is ItemStatus.IO_ERROR

    def remove(self, keys: KeyArray, now: int) -> Mask:
        """Delete blocks from the index and the medium; return which of them existed."""
        slots = self.store.pin(keys, now)
        held = slots[slots >= 0]
        generations = self.store.generations(held)
        self.store.delete(keys)
        self.store.unpin(held, generations)
        self._forget(self._clear(held))
        names = set(key_names(keys)) if self._former else ()
        for slot in list(self._former):  # the index does not have these copies
            if self.store.arrays.by_key.keys[slot].tobytes() in names:
                self._forget([self._former.pop(slot).location])
        return slots >= 0

    def _slots_of(self, keys: KeyArray) -> SlotArray:
        """Return each key's slot or -1, without counting a use."""
        return peek(self.store.arrays, key_words(keys))[:, 0]

    def has(self, keys: KeyArray) -> Mask:
        """Return which keys have a copy here whose last read did not fail."""
        slots = self._slots_of(keys)
        found: Mask = (slots >= 0) & ~self.unreadable[slots]
        return found

    def promise(self, keys: KeyArray, tell: Callable[[], None]) -> None:
        """Mark pinned blocks as persistent, in the files too, and then call ``tell()``."""
        slots = self._slots_of(keys)
        is_new = (slots >= 0) & ~self._promised[slots]

        def end(is_durable: bool) -> None:
            there = self._slots_of(keys[is_new])
            # An unmarked copy counts as none: this STORE is NOT_PERSISTENT, the next writes it.
            if is_durable:
                self._set_promised(there[there >= 0], is_promised=True)
            else:
                self.unreadable[there[there >= 0]] = True
            tell()

        if is_new.any():
            self._had_promised = True
            self._marks.begin(key_names(keys[is_new]), end)
        else:
            tell()

    def sync_stamps(self, keys: KeyArray, told: Told) -> None:
        """Write the raised stamps of blocks to the files, and then call ``told(succeeded)``."""
        stamps = self._stamps_of(keys)

        def end(is_durable: bool) -> None:
            slots = self._slots_of(keys)
            if is_durable:
                self.store.stamps.note_synced(slots[slots >= 0], stamps[slots >= 0])
            told(is_durable)

        self._restamps.begin(key_names(keys), end)

    def _restamp(self, names: Sequence[bytes]) -> int:
        return self._medium.restamp(names, self._stamps_of(key_rows(names)).tolist())

    def _stamps_of(self, keys: KeyArray) -> NDArray[np.int64]:
        slots = self._slots_of(keys)
        return self.store.stamps.of(slots) * (slots >= 0)

    def outdate(self, keys: KeyArray, *, are_outdated: bool) -> None:
        """Have the next write of blocks replace their sound copies, or take that back."""
        slots = self._slots_of(keys)
        self.unreadable[slots[slots >= 0]] = are_outdated

    def is_promised(self, keys: KeyArray) -> Mask:
        """Return which blocks are persistent. Thread-safe."""
        slots = self._slots_of(keys)
        found: Mask = (slots >= 0) & self._promised[slots]
        return found

    def may_be_promised(self, keys: KeyArray) -> Mask:
        """Return which blocks are persistent, or stem from version 1. Thread-safe."""
        slots = self._slots_of(keys)
        found: Mask = (slots >= 0) & (self._promised[slots] | self._unsure[slots])
        return found

    def kept_bytes(self) -> int:
        """Return the room of the persistent blocks. Thread-safe."""
        return self._promised_bytes

    def _are_doubtful(self, keys: KeyArray) -> Mask:
        slots = self._slots_of(keys)
        doubtful: Mask = (slots >= 0) & self.unreadable[slots]
        return doubtful

    def _set_aside(self, keys: KeyArray) -> dict[int, _Copy]:
        """Free the slots of unreadable copies, and return the copies by position in ``keys``. The
        medium keeps each copy until its replacement is written."""
        positions = np.flatnonzero(self._are_doubtful(keys))
        if len(positions) == 0:
            return {}
        positions = positions[[name not in self.unchanged for name in key_names(keys[positions])]]
        slots = self._slots_of(keys[positions])
        if self._lacking_bytes(self.store.lengths(slots)) > 0:  # a pinned slot would free no room
            positions = positions[pins(self.store.arrays.table[slots]) == 0]
        slots = self._slots_of(keys[positions])
        aside = {}
        for position, slot in zip(positions.tolist(), slots.tolist(), strict=True):
            length, checksum = self.store.arrays.table[slot][["length", "checksum"]].item()
            is_promised = bool(self._promised[slot])
            stamp = int(self.store.stamps.of(np.array([slot]))[0])
            aside[position] = _Copy(self.location(slot), length, checksum, is_promised, stamp)
        self.store.delete(keys[positions])
        self._clear(slots)
        return aside

    def _forget(self, locations: Sequence[int]) -> None:
        """Delete unreferenced records without a sync: an evicted block that returns after a crash
        is still valid."""
        if locations:
            self._medium.delete(locations, durable=False)

    def bury(self, keys: KeyArray, told: Told) -> None:
        """Make the removal of these keys durable; see ``DurableNotes.begin``."""
        self._removals.begin(key_names(keys), told)

    def _make_room_for_removal(self) -> None:
        """Evict cache for a refused removal. It is never worth a persistent block."""
        if self._is_short(leaving := _LEAVING_FOR_ONE * self.store.usual_bytes):
            self._evict(leaving, spares=True)
        self._full()

    def _lacks_cache(self, nbytes: int, owners: NDArray[np.int64]) -> bool:
        """Evict cache if compaction needs more dead records; return whether it found none."""
        leaving = _LEAVING_FOR_ONE * nbytes
        return self._is_short(leaving) and not self._evict(leaving, owners, spares=True)

    def next_try_in_ns(self) -> int | None:
        """Return the delay until notes are retried; compaction may never wake the thread."""
        return soonest(*(each.next_try_in_ns() for each in self._notes))

    def poll(self, finish: Callable[[Completion], bool], now: int) -> bool:
        """Retry notes, report completions and follow compaction's moves.

        A block may move before its write is reported, so moves are fetched before completions and
        applied after them. Only the next fetch acknowledges moves, hence the loop.
        """
        self._polled_at = now
        for notes in self._notes:
            notes.try_again(now)
        worked = False
        while True:
            moved = self._medium.moved()
            for done in self._medium.poll():
                worked = True
                if not finish(done):
                    any(notes.finish(done) for notes in self._notes)
            if not moved:
                return worked
            self._follow(moved)

    def _evict(
        self, nbytes: int, owners: NDArray[np.int64] | None = None, *, spares: bool = False
    ) -> int:
        """Evict so many bytes, and count the blocks; with ``spares``, no persistent one.

        A share that has only spared blocks left is passed over, and the next one loses its cache.
        That ends once the ``owners`` of the new blocks are passed over themselves.
        """
        policy, count, passed = self.store.policy, 0, set[int]()
        spares = spares or self.spares_promised or self.has_replicas()
        is_squeezed = self._is_squeezed()
        promised = self._promised if spares or is_squeezed else _NO_SLOTS
        unsure = self._unsure if is_squeezed else _NO_SLOTS
        with ExitStack() as undo:
            while nbytes > 0:
                # The index comes first, so that no lane counts on a copy whose record is gone.
                slots, stays, freed_bytes = evict_in_turn(
                    self.store.arrays, _EVICTED_AT_ONCE, nbytes, promised, unsure
                )
                self._discard_evicted(slots[~stays])
                count += int((~stays).sum())
                nbytes -= int(freed_bytes)
                if not stays.any() and len(stays) == _EVICTED_AT_ONCE:
                    continue
                spent = _shares_among(self.store.owners(slots[stays])) - passed
                passed |= spent
                is_own_turn = owners is not None and _shares_among(owners) <= passed
                if is_own_turn or not spent or not isinstance(policy, TenantShares):
                    break
                undo.enter_context(policy.passing_over(list(spent), self.store.quiet))
        return count

    def _discard_evicted(self, slots: SlotArray) -> None:
        self.evicted_promised += int(self._promised[slots].sum())
        self._forget(self._clear(slots))

    def _clear(self, slots: SlotArray) -> list[int]:
        """Reset slots, and return the locations that they referred to."""
        places = self.locations[slots]
        self.locations[slots] = NOWHERE
        self._set_promised(slots, is_promised=False)
        self._unsure[slots] = self.unreadable[slots] = False
        return list(dict.fromkeys(places[places != NOWHERE].tolist()))


def _shares_among(owners: NDArray[np.int64]) -> set[int]:
    return set((owners & SHARE_MASK).tolist())
