"""A lower tier on a storage medium: it reserves, writes, replaces and deletes blocks."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator, Sequence
from itertools import chain
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache._demotion_kernels import peek
from dpu_agent.cache._slot_kernels import pins
from dpu_agent.cache._source_kernels import SHARE_MASK
from dpu_agent.cache.index import key_words
from dpu_agent.cache.policy._protection_kernels import CACHE_CLASS, UNSURE_CLASS
from dpu_agent.cache.policy.base import ANYBODY, SlotArray
from dpu_agent.cache.store import BlockStore
from dpu_agent.cache.tallies import CustomerRooms
from dpu_agent.segments.layout import EntryFlags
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
from dpu_agent.tiers.ssd.encoded_block import tags_for
from dpu_agent.tiers.ssd.found_blocks import FoundBlocks, Rows, Worth
from dpu_agent.tiers.ssd.medium import DurableNotes, Medium, RecentMoves, Space, Told, newest_of
from dpu_agent.tiers.ssd.persistent_room import PersistentRoom
from dpu_agent.tiers.ssd.retention import EvictionRule, Incoming, Retention
from dpu_agent.tiers.ssd.slots import SsdSlots
from kvlane.capsule import KeyArray
from kvlane.keys import key_names
from kvlane.limits import KEY_BYTES

_LEAVING_FOR_ONE = 2
"""The bytes that a new byte takes from a short tier, so that the shortage ends."""
_LOADED_AT_ONCE = 4096
_PERSISTENT, _UNSURE = int(EntryFlags.PERSISTENT), int(EntryFlags.UNSURE)


class _Copy(NamedTuple):
    """A block's record on the medium."""

    location: int
    length: int
    checksum: int
    is_promised: bool
    stamp: int
    stored_s: int


class TenantIds(NamedTuple):
    """Translates between the owners of a running agent and the ids that the files record."""

    id_of: Callable[[int], int] = lambda _owner: 0
    owner_of: Callable[[int], int] = lambda _id: ANYBODY
    with_shares: Callable[..., NDArray[np.int64]] = lambda _keys, owners, *_: owners
    """``CustomerTerms.with_shares``."""


class ColdTier(LowerTier):
    """The lowest tier. All writes to it are durable."""

    def __init__(
        self,
        store: BlockStore,
        medium: Medium,
        new_space: Callable[[SsdSlots, Retention], Space] = lambda *_: Space(),
    ) -> None:
        self.store = store
        self._medium = medium
        self.slots = SsdSlots(store, medium)
        self.retention = Retention()
        self.space = new_space(self.slots, self.retention)
        self.persistent_room = PersistentRoom(self.slots, self.space, self.retention)
        self.locations = self.slots.locations
        self.unreadable = self.slots.unreadable
        self._removals = DurableNotes(medium.bury, self._make_room_for_note)
        self._marks = DurableNotes(medium.mark, self._make_room_for_note)
        self._restamps = DurableNotes(self._restamp, self._make_room_for_note)
        self._notes = self._removals, self._marks, self._restamps
        self.tenants = TenantIds()
        self._former: dict[int, _Copy] = {}
        """Unreadable copies, by the slot of the replacement that is being written."""
        self.unchanged: set[bytes] = set()
        """The keys whose copies no write replaces, because the successor may still be withdrawn."""
        self.discarded_promised = 0
        """The number of persistent and held blocks that did not fit at the start."""
        self._moves = RecentMoves()
        self._polled_at = 0
        self._turns: dict[int, int] = {}
        """The ``RecentMoves`` turn of each pending write, by ticket."""

    def load(
        self,
        found: FoundBlocks,
        now: int,
        held_keys: Callable[[], Container[bytes]] = set,
        allow_loss: Callable[[int, NDArray[np.uint32]], None] = lambda _blocks, _lengths: None,
    ) -> int:
        """Index the medium's blocks, the oldest first; delete and count any that do not fit.

        ``held_keys()`` gives the keys of held blocks. It is asked only if some block must go.
        If persistent or held ones must, ``allow_loss`` gets their number and the lengths of all
        such blocks. It may raise, and no block is deleted before it returns.
        """
        rows = found.oldest_first
        worths = None if found.fit(self.store.shape) else found.worths(held_keys())
        if worths is not None:
            figures, shares = self.store.owner_figures(), np.zeros(len(rows), np.uint8)
            for some, _, _, owners in self._with_owners(found, rows) if figures else ():
                shares[some] = owners & SHARE_MASK
            rows = rows[found.chosen_for(self.store.shape, worths, figures, shares)[rows]]
        is_unfit = np.ones(len(found.blocks), np.bool_)
        for some, blocks, keys, owners in self._with_owners(found, rows):
            is_unfit[some] = ~self._load_some(blocks, keys, owners, now)
        if not is_unfit.any():
            return 0
        worths = found.worths(held_keys()) if worths is None else worths
        self.discarded_promised = int(np.count_nonzero(worths[is_unfit] != Worth.CACHE))
        if self.discarded_promised:
            allow_loss(self.discarded_promised, found.blocks["length"][worths != Worth.CACHE])
        unfit = found.blocks["location"][is_unfit]
        for first in range(0, len(unfit), _LOADED_AT_ONCE):
            self._forget(unfit[first : first + _LOADED_AT_ONCE].tolist())
        return len(unfit)

    def _with_owners(
        self, found: FoundBlocks, rows: Rows
    ) -> Iterator[tuple[Rows, Any, KeyArray, NDArray[np.int64]]]:
        """Yield the rows in pieces, with their blocks, keys and owners."""
        of_tenants, loaded = found.owners(self.tenants.owner_of), CustomerRooms()
        for first in range(0, len(rows), _LOADED_AT_ONCE):
            blocks = found.blocks.take(some := rows[first : first + _LOADED_AT_ONCE])
            keys = blocks["key"].copy().view(np.uint8).reshape(-1, KEY_BYTES)
            rooms = self.store.shape.rooms_of(blocks["length"].astype(np.int64))
            owners = self.tenants.with_shares(keys, of_tenants[blocks["tenant"]], rooms, loaded)
            yield some, blocks, keys, owners

    def _load_some(self, blocks: Any, keys: KeyArray, owners: NDArray[np.int64], now: int) -> Mask:
        """Index blocks for which there is room, and return those that the policy has taken."""
        slots, _ = reserve_for(self.store, keys, blocks["length"].astype(np.int64), owners)
        has_slot: Mask = slots >= 0
        slots, blocks = slots[has_slot], blocks.compress(has_slot)
        self.slots.classes[slots[blocks["flags"] & _UNSURE != 0]] = UNSURE_CLASS
        self.slots.set_persistent(slots[blocks["flags"] & _PERSISTENT != 0], is_persistent=True)
        self.locations[slots] = blocks["location"]
        self.store.stamps.assign(slots, blocks["stamp"])
        self.store.stamps.date(slots, blocks["stored_s"])
        self.store.publish(slots, blocks["checksum"], now)
        return has_slot

    def _follow(self, moved: Sequence[tuple[int, int]]) -> None:
        """Update the locations of blocks that compaction has moved."""
        new_of = dict(moved)
        self._moves.tell(moved)
        for slot, copy in self._former.items():
            self._former[slot] = copy._replace(location=newest_of(new_of, copy.location))
        # Look up by key: a search by location would scan all slots.
        slots = self._slots_of(key_rows(self._medium.keys_at(list(new_of))))
        self.slots.relocate(slots, np.fromiter(chain.from_iterable(moved), np.int64).reshape(-1, 2))

    def has_room(self) -> bool:
        """Return whether to retry refused writes now."""
        return self.space.has_room() or not self.space.takes_blocks()

    def waits_for_copies(self) -> bool:
        """Return whether refused writes get room only after long copying."""
        return self.space.waits_for_copies()

    def forced_evictions(self) -> int:
        """Return the number of protected blocks that were evicted to spare their copying."""
        return self.slots.evicted_protected

    def may_skip(self, keys: KeyArray) -> Mask:
        """Return which blocks no conversation, draft or feature needs."""
        is_held = self._are_held(keys, np.zeros(len(keys), np.int64))
        return ~(is_held | self.retention.are_spared(keys))

    def make_room_for(self, slots: SlotArray, are_persistent: Mask) -> Mask:
        """Make room for refused writes; return the cache among them if no other cache can leave."""
        owners = self.store.owners(slots)
        if self._find_cache(owners):
            return np.zeros(len(slots), np.bool_)
        keys = self.store.arrays.by_key.keys[slots].view(np.uint8)
        renewed = [slot for slot, copy in self._former.items() if copy.is_promised]
        is_kept: Mask = are_persistent | np.isin(slots, renewed)
        is_kept |= self._are_held(keys, self.store.lengths(slots))
        if is_kept.any():  # one block alone, because the next look may find room
            self.slots.take_victims(1, self.retention.rule_for(Incoming.KEPT), None, is_late=True)
        return ~is_kept

    def _make_room_for_note(self) -> None:
        self._find_cache(None)

    def _find_cache(self, owners: NDArray[np.int64] | None) -> bool:
        """After a refusal, return whether room will come at the cost of cache alone."""
        self.space.look()
        if self._unprotect(owners) or not self.space.is_short() or self.space.can_reclaim():
            return True
        rule = self.retention.rule_for(Incoming.CACHE)
        nbytes = _LEAVING_FOR_ONE * self.store.usual_bytes * (1 if owners is None else len(owners))
        return self.slots.take_victims(nbytes, rule, owners, is_late=True)

    def _unprotect(self, owners: NDArray[np.int64] | None) -> bool:
        """Have the policy give up the cache beyond its part; return whether it had any."""
        if (nbytes := self.space.excess_bytes()) <= 0:
            return False
        rule = self.retention.rule_for(Incoming.CACHE)
        return self.slots.take_victims(nbytes, rule, owners, is_late=True)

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
        """Reserve slots, and make room on the medium and in the index as ``retention`` allows."""
        if not len(keys) or not self.space.takes_blocks():
            return np.full(len(keys), -1)
        owners = np.full(len(keys), ANYBODY) if owners is None else owners
        if not persistent:
            return self._reserve(keys, lengths, owners, persistent=False)
        slots = np.full(len(keys), -1)
        fits = self.is_promised(keys)  # a successor has the room of its former copy
        fits[~fits] = self.persistent_room.admit(lengths[~fits], owners[~fits])
        if fits.any():
            slots[fits] = self._reserve(keys[fits], lengths[fits], owners[fits], persistent=True)
            self.slots.set_persistent(slots[slots >= 0], is_persistent=True)
            if len(slotless := keys[fits & (slots < 0)]):
                self.persistent_room.refusals += int(np.count_nonzero(self._slots_of(slotless) < 0))
        return slots

    def _reserve(
        self,
        keys: KeyArray,
        lengths: NDArray[np.int64],
        owners: NDArray[np.int64],
        *,
        persistent: bool,
    ) -> SlotArray:
        # Do this first, so that the evictions below cannot choose these copies.
        aside, rooms = self._set_aside(keys), lengths.copy()
        for row, copy in aside.items():  # it needs its slot again if the write fails
            rooms[row] = max(rooms[row], copy.length)
        self.slots.note_write(owners)
        self.space.expect(nbytes := int(lengths.sum()))
        has_given_up = self._unprotect(owners)
        if persistent and not has_given_up and self.space.is_short():
            rule = self.retention.rule_for(Incoming.KEPT)
            self.slots.take_victims(_LEAVING_FOR_ONE * nbytes, rule, owners, is_late=True)
        if self._lacking_bytes(rooms) <= 0:
            slots, _ = reserve_for(self.store, keys, rooms, owners, evicts=False)
        else:
            slots = self._reserve_in_full_index(keys, rooms, owners, aside, persistent=persistent)
        for row, copy in aside.items():
            if slots[row] >= 0:
                self._former[int(slots[row])] = copy
            else:
                self._put_back(keys[row : row + 1], owners[row : row + 1], copy)
        return slots

    def _reserve_in_full_index(
        self,
        keys: KeyArray,
        lengths: NDArray[np.int64],
        owners: NDArray[np.int64],
        aside: dict[int, _Copy],
        *,
        persistent: bool,
    ) -> SlotArray:
        """Evict at once, because slots run out before the medium's space: blocks are short, or
        compress well."""
        rule = self.retention.rule_for(Incoming.CACHE)
        while self.slots.evict_unprotected(self._lacking_bytes(lengths), rule, self._polled_at):
            pass
        renewed = [row for row, copy in aside.items() if copy.is_promised]
        has_persistent = bool(self.slots.persistent_bytes or renewed)
        is_kept = self._are_held(keys, lengths) | persistent
        is_kept[renewed] = True
        is_aside = np.isin(np.arange(len(keys)), list(aside))
        slots = np.full(len(keys), -1)
        for incoming, rows in (Incoming.KEPT, is_kept), (Incoming.CACHE, ~is_kept):
            rule = self.retention.rule_for(incoming)
            blocks = keys[rows], lengths[rows], owners[rows]
            if not rows.any():
                continue
            if has_persistent:
                slots[rows] = self._reserve_sparing(*blocks, is_aside[rows], rule)
            else:
                slots[rows] = self._reserve_evicting(*blocks)
            if (slots[rows & is_aside] < 0).any():  # such a copy needs its room again
                break
        return slots

    def _put_back(self, key: KeyArray, owner: NDArray[np.int64], copy: _Copy) -> None:
        """Index a copy again, whose replacement has found no room."""
        slots, _ = reserve_for(self.store, key, np.array([copy.length]), owner, evicts=False)
        if slots[0] < 0:  # another block of this batch has taken its room
            self.slots.evicted_persistent += copy.is_promised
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
        self.slots.discard(np.concatenate((slots[slots >= 0], freed)))
        return slots

    def _reserve_sparing(
        self,
        keys: KeyArray,
        lengths: NDArray[np.int64],
        owners: NDArray[np.int64],
        is_aside: Mask,
        rule: EvictionRule,
    ) -> SlotArray:
        """Evict cache first, and then take only free slots.

        The rows ``is_aside`` have just given their slots up, so the others get none unless they do.
        """
        while self.slots.take_victims(self._lacking_bytes(lengths), rule, owners, is_late=False):
            pass
        slots = np.full(len(keys), -1)
        if self._lacking_bytes(lengths[is_aside]) > 0:  # a longer one would take another's room
            return slots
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
        if self.store.stamps.latest_stored_s:
            entries["tag"] = tags_for(self.store.stamps.stored_s(slots))
        if renewed := [slot for slot, copy in self._former.items() if copy.is_promised]:
            entries["flags"][np.isin(slots, renewed)] |= _PERSISTENT
        self.slots.set_persistent(slots[entries["flags"] == 0], is_persistent=False)
        self.slots.set_persistent(slots[entries["flags"] != 0], is_persistent=True)
        turn = self._moves.begin()
        ticket = self._medium.append(records, durable=True)
        self._turns[ticket] = turn
        return ticket

    def end_write(self, done: Completion, blocks: WrittenBlocks, now: int) -> None:
        """Publish the written blocks, and discard all records of blocks deleted meanwhile."""
        newest = self._moves.all_newest(done.locations)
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
            had_no_space = done.have(ItemStatus.NO_SPACE)[blocks.positions] & ~is_kept
            self.persistent_room.refusals += int(
                self.slots.are_persistent(slots[had_no_space]).sum()
            )
            self.slots.set_persistent(slots[~is_kept], is_persistent=False)
            self.store.abort(slots[~is_kept])
            self._forget(places[~is_kept & done.have(ItemStatus.OK)[blocks.positions]].tolist())

    def _restore(self, slot: int, former: _Copy) -> None:
        self._trim(slot, former.length)
        self.slots.set_persistent(np.array([slot]), is_persistent=former.is_promised)
        self.unreadable[slot] = True
        self.store.stamps.assign(np.array([slot]), np.array([former.stamp]))
        self.store.stamps.date(np.array([slot]), former.stored_s)

    def _trim(self, slot: int, length: int) -> None:
        was_promised = bool(self.slots.are_persistent(np.array([slot]))[0])
        self.slots.set_persistent(np.array([slot]), is_persistent=False)
        self.store.trim(slot, length)
        self.slots.set_persistent(np.array([slot]), is_persistent=was_promised)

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
        self._forget(self.slots.clear(np.unique(held)).tolist())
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
        """Mark the pinned blocks that fit as persistent, in the files too; then call ``tell()``."""
        slots = self._slots_of(keys)
        is_new = (slots >= 0) & ~self.slots.are_persistent(slots)
        if is_new.any():
            new = slots[is_new]
            is_new[is_new] = self.persistent_room.admit(
                self.store.lengths(new), self.store.owners(new)
            )
        if not is_new.any():
            tell()
            return
        marked = self.store.lengths(slots[is_new]), self.store.owners(slots[is_new])

        def end(is_durable: bool) -> None:
            self.persistent_room.note_marks(*marked, -1)
            there = self._slots_of(keys[is_new])
            # An unmarked copy counts as none: this STORE is NOT_PERSISTENT, the next writes it.
            if is_durable:
                self.slots.set_persistent(there[there >= 0], is_persistent=True)
                self.slots.protect(there[there >= 0], self._polled_at)
            else:
                self.unreadable[there[there >= 0]] = True
            tell()

        self.persistent_room.note_marks(*marked, 1)
        self._marks.begin(key_names(keys[is_new]), end)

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
        return self.slots.are_persistent(self._slots_of(keys))

    def may_be_promised(self, keys: KeyArray) -> Mask:
        """Return which blocks are persistent, or stem from version 1. Thread-safe."""
        slots = self._slots_of(keys)
        found: Mask = (slots >= 0) & (self.slots.classes[slots] != CACHE_CLASS)
        # The index does not show a block while its successor is being written.
        if renewed := [slot for slot, copy in self._former.copy().items() if copy.is_promised]:
            names = set(key_names(self.store.arrays.by_key.keys[renewed].view(np.uint8)))
            found |= np.fromiter(map(names.__contains__, key_names(keys)), np.bool_, len(keys))
        return found

    def kept_bytes(self) -> int:
        """Return the room of the persistent blocks. Thread-safe."""
        return self.slots.persistent_bytes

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
            positions = positions[pins(self.store.table[slots]) == 0]
        slots = self._slots_of(keys[positions])
        aside = {}
        for position, slot in zip(positions.tolist(), slots.tolist(), strict=True):
            length, checksum = self.store.table[slot][["length", "checksum"]].item()
            is_promised = bool(self.slots.are_persistent(np.array([slot]))[0])
            stamps, one = self.store.stamps, np.array([slot])
            times = stamps.of(one).item(), stamps.stored_s(one).item()
            aside[position] = _Copy(self.location(slot), length, checksum, is_promised, *times)
        self.store.delete(keys[positions])
        self.slots.clear(slots)
        return aside

    def _forget(self, locations: Sequence[int]) -> None:
        """Delete unreferenced records without a sync: an evicted block that returns after a crash
        is still valid."""
        if locations:
            self._medium.delete(locations, durable=False)

    def bury(self, keys: KeyArray, told: Told) -> None:
        """Make the removal of these keys durable; see ``DurableNotes.begin``."""
        self._removals.begin(key_names(keys), told)

    def next_try_in_ns(self) -> int | None:
        """Return the delay until reclaiming goes on, or notes are retried."""
        if self.space.has_work():
            return 0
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
        has_moved = False
        while True:
            moved = self._medium.moved()
            for done in self._medium.poll():
                worked = True
                if not finish(done):
                    any(notes.finish(done) for notes in self._notes)
            if not moved:
                self.space.serve(now, has_moved=has_moved)
                return worked
            self._follow(moved)
            has_moved = True
