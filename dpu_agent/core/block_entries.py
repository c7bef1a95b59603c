"""Lists of an agent's blocks, and the reader that makes them and copies the blocks out."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.ages import AgeClock, stored_s_in
from dpu_agent.cache.cursor import Piece, pieces
from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.cache.stamps import NO_BLOCK
from dpu_agent.cache.store import BlockStore
from dpu_agent.core.open_tiers import OpenedTiers
from dpu_agent.offload.slots import SlotBytes
from dpu_agent.segments.layout import EntryFlags
from dpu_agent.segments.reads.cursor import LiveRecords
from dpu_agent.segments.requests import ItemStatus, Record
from dpu_agent.tenants.sources import Sources
from dpu_agent.tiers.lower_tier import Mask, present
from dpu_agent.tiers.ssd.encoded_block import plain_facts, stored_s_of
from kvlane.capsule import KeyArray
from kvlane.kernels.native.rawmem import crc32
from kvlane.limits import BACKUP_PART_BLOCKS, KEY_BYTES

Bytes = NDArray[np.uint8]
ENTRY = np.dtype(
    [
        ("key", "V32"),
        ("length", "<u4"),
        ("checksum", "<u4"),
        ("write", "<u8"),  # the log's sequence number, or ``IN_MEMORY``, tier, slot and generation
        ("stored_length", "<u4"),  # below ``length``, the pack has the block as the log compresses
        ("stored_checksum", "<u4"),
        ("tenant", "<u8"),
        ("flags", "<u4"),
        ("pack", "V32"),  # its SHA-256
        ("pack_bytes", "<u4"),
        ("offset", "<u4"),
        ("digest", "V16"),  # zeros until a backup has read the block
        ("stamp", "<i8"),  # at first the record's, without its marks; 0 outside of a cluster
        ("stored_s", "<u4"),  # the Unix second of its first STORE, or ``UNDATED``
    ]
)
"""One block, with its place in a backup."""
Entries = Any
"""An array of ``ENTRY``."""
IN_MEMORY = 1 << 63
"""Marks a write that only this run knows."""
_TIER_SHIFT, _SLOT_SHIFT = 62, 32
_PINNED_AT_ONCE = 16
_HELD_BACK_PIECES = 16
"""The pieces of memory that a walk lists after the open segments, because they are newer."""


def keys_in(entries: Entries) -> Any:
    """Return the keys as strings that numpy can sort and search."""
    return entries["key"].view(f"S{KEY_BYTES}")


def key_array(entries: Entries) -> KeyArray:
    """Return the entries' keys as the tiers take them."""
    return np.ascontiguousarray(entries["key"]).view(np.uint8).reshape(-1, KEY_BYTES)


def are_persistent(entries: Entries) -> Mask:
    """Return which blocks a host has stored as persistent."""
    found: Mask = entries["flags"] & EntryFlags.PERSISTENT != 0
    return found


def are_right(entries: Entries, pack: Bytes) -> Mask:
    """Return which blocks lie in a pack's bytes with the right checksum."""
    address, places = (
        pack.ctypes.data,
        entries[["offset", "stored_length", "stored_checksum"]].tolist(),
    )
    found = [at + n <= len(pack) and crc32(0, address + at, n) == crc for at, n, crc in places]
    return np.array(found, np.bool_)


def plain_entries(piece: Piece) -> Entries:
    """Return entries that describe blocks as memory has them, without a write or a tenant."""
    entries = np.zeros(len(piece.slots), ENTRY)
    entries["key"] = piece.keys.view(ENTRY["key"]).ravel()
    entries["length"] = entries["stored_length"] = piece.lengths
    entries["checksum"] = entries["stored_checksum"] = piece.checksums
    return entries


def _in_files(parts: Iterator[LiveRecords], clock: AgeClock) -> Iterator[Entries]:
    for _, records in parts:
        for first in range(0, len(records), BACKUP_PART_BLOCKS):
            rows = records[first : first + BACKUP_PART_BLOCKS]
            entries = np.zeros(len(rows), ENTRY)
            for name in ("key", "tenant", "flags", "stamp"):
                entries[name] = rows[name]
            entries["write"] = rows["sequence"]
            entries["stored_s"] = clock.to_wall(stored_s_of(rows))
            entries["length"], entries["checksum"] = plain_facts(rows)
            entries["stored_length"], entries["stored_checksum"] = rows["length"], rows["checksum"]
            yield entries


def _once_each(found: list[Entries]) -> Entries:
    """Join entries. Of those with one key, the last from the files stays, or else the last."""
    entries = np.concatenate([np.zeros(0, ENTRY), *found])
    best_first = np.lexsort((-np.arange(len(entries)), entries["write"] >= IN_MEMORY))
    firsts = np.unique(keys_in(entries)[best_first], return_index=True)[1]
    return entries[np.sort(best_first[firsts])]


def _have_stamps(store: BlockStore, entries: Entries, slots: SlotArray | None = None) -> Mask:
    """Return which blocks of a store have their entries' stamps; an entry with 0 asks for none."""
    found: Mask = entries["stamp"] == 0
    if not found.all():
        if slots is None:
            slots = store.peek(key_array(entries))[:, 0]
        found |= (slots >= 0) & (store.stamps.of(slots) == entries["stamp"])
    return found


class TierReader:
    """Lists and reads the blocks of all tiers, without counting a use or moving any."""

    def __init__(self, tiers: OpenedTiers, sources: Sources) -> None:
        self._files, self._sources = tiers.files, sources
        top = tiers.ports[0]
        self._stores, self._clock = top.stores, AgeClock(top.store)
        self._memories = [(top.store, SlotBytes(top.store, top.pool.arena))]
        if tiers.lower is not None and (below := tiers.lower.memory) is not None:
            self._memories.append((below.store, SlotBytes(below.store, below.arena)))
        self.unreadable: set[bytes] = set()
        self.unlisted = 0
        """The blocks that the last walk has left out, because the files have lost their keys."""

    def walk(self) -> Iterator[Entries]:
        """Yield the blocks with their writes, about the oldest first, in parts for a manifest.

        A block that lives throughout is never missed. One that moves may come in two parts.
        """
        self.unlisted = 0
        found, count = list[Entries](), 0
        for entries in self._listed():
            if count + len(entries) > BACKUP_PART_BLOCKS:
                yield _once_each(found)
                found, count = [], 0
            found.append(entries)
            count += len(entries)
        yield _once_each(found)

    def _listed(self) -> Iterator[Entries]:
        """Blocks move from memory into open segments, so those are read last."""
        cursor = self._files and self._files.log.cursor(self._note_unlisted)
        yield from _in_files(cursor.settled(), self._clock) if cursor else ()
        newest: deque[Entries] = deque()
        for entries in self._in_memory():
            newest.append(entries)
            if len(newest) > _HELD_BACK_PIECES:
                yield newest.popleft()
        yield from _in_files(cursor.rest(), self._clock) if cursor else ()
        yield from newest

    def _note_unlisted(self, blocks: int) -> None:
        self.unlisted += blocks

    def _in_memory(self) -> Iterator[Entries]:
        for piece in pieces(self._stores, once=not self.unlisted, tiers=len(self._memories)):
            entries, store = self._entries_of(piece), self._stores[piece.tier]
            # Without a pin, the slot may have another block by now, and its second.
            is_same = store.generations(piece.slots) == piece.generations
            if store.stamps.latest_stored_s and not is_same.all():
                stored_s = stored_s_in(self._stores, piece.keys)
                entries["stored_s"] = self._clock.to_wall(stored_s)
                entries = entries[stored_s != NO_BLOCK]
            yield entries

    def _entries_of(self, piece: Piece) -> Entries:
        entries = plain_entries(piece)
        entries["write"] = piece.slots << _SLOT_SHIFT | piece.generations
        entries["write"] |= np.uint64(IN_MEMORY | piece.tier << _TIER_SHIFT)
        entries["tenant"] = self._sources.saved_ids_of(piece.owners)
        stored_s = self._stores[piece.tier].stamps.stored_s(piece.slots)
        entries["stored_s"] = self._clock.to_wall(stored_s)
        return entries

    def describe_pinned(self, slots: SlotArray) -> Entries:
        """Return the entries of pinned blocks of the top tier, which may be deleted by now."""
        store = self._stores[0]
        piece = Piece(
            tier=0,
            slots=slots,
            keys=store.arrays.by_key.keys[slots].view(np.uint8),
            generations=store.generations(slots).astype(np.int64),
            lengths=store.lengths(slots),
            checksums=store.checksums(slots).astype(np.int64),
            owners=store.owners(slots),
        )
        entries = self._entries_of(piece)
        entries["stamp"] = store.stamps.of(slots)
        return entries

    def fill(self, entries: Entries, pack: Bytes) -> Mask:
        """Copy blocks from memory, or else from the files. One that has gone is left out.

        So is one that lacks its entry's stamp, because a successor may have the same checksum.
        """
        is_read, is_same = np.zeros((2, len(entries)), np.bool_)
        for store, memory in self._memories:
            rows = np.flatnonzero(~is_read & (entries["stored_length"] == entries["length"]))
            rows = rows[present(store, key_array(entries[rows]))]
            for first in range(0, len(rows), _PINNED_AT_ONCE):
                some = entries[at_once := rows[first : first + _PINNED_AT_ONCE]]
                slots = store.hold(key_array(some))
                try:
                    is_same[at_once] = (slots >= 0) & _have_stamps(store, some, slots)
                    for entry, slot in zip(
                        some[slots >= 0], slots[slots >= 0].tolist(), strict=True
                    ):
                        block = memory.read(slot, int(entry["length"]))
                        pack[entry["offset"] :][: len(block)] = block
                finally:
                    store.unpin(pinned := slots[slots >= 0], store.generations(pinned))
            is_read[rows] = are_right(entries[rows], pack) & is_same[rows]
        if self._files is not None:
            rows, address = np.flatnonzero(~is_read), pack.ctypes.data
            had_stamps = _have_stamps(self._files.store, entries[rows])
            places = entries[rows][["key", "offset", "stored_length", "stored_checksum"]].tolist()
            records = [Record(key, address + at, *described) for key, at, *described in places]
            for row, each, status in zip(
                rows, records, self._files.log.fetch(records), strict=True
            ):
                is_read[row] = status is ItemStatus.OK
                if status not in (ItemStatus.OK, ItemStatus.NOT_FOUND):
                    self.unreadable.add(each.key)
            # The index lacks a key while its successor is written, so both looks frame one record.
            is_read[rows] &= had_stamps & _have_stamps(self._files.store, entries[rows])
        return is_read
