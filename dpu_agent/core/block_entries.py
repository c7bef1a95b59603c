"""Lists of an agent's blocks, and the reader that makes them and copies the blocks out."""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache._demotion_kernels import hold
from dpu_agent.cache._slot_kernels import SlotState, states
from dpu_agent.cache.index import key_words
from dpu_agent.cache.store import BlockStore
from dpu_agent.core.open_tiers import OpenedTiers
from dpu_agent.offload.slots import SlotBytes
from dpu_agent.segments.layout import EntryFlags
from dpu_agent.segments.requests import ItemStatus, Record
from dpu_agent.tenants.sources import Sources
from dpu_agent.tiers.encoded_block import plain_facts
from dpu_agent.tiers.lower_tier import Mask, present
from kvlane.capsule import KeyArray
from kvlane.limits import KEY_BYTES
from kvlane.native.rawmem import crc32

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
        ("pack", "<u4"),
        ("offset", "<u4"),
        ("digest", "V16"),  # zeros until a backup has read the block
        ("stamp", "<i8"),  # 0 until a backup has listed the block, and outside of a cluster
    ]
)
"""One block. Backups store these rows, so a change needs a new version of the manifest."""
Entries = Any
"""An array of ``ENTRY``."""
IN_MEMORY = 1 << 63
"""Marks a write that only this run knows."""
_TIER_SHIFT, _SLOT_SHIFT = 62, 32
_KEY = np.dtype({"names": ["first"], "formats": ["S32"], "itemsize": ENTRY.itemsize})
_PINNED_AT_ONCE = 16


def keys_in(entries: Entries) -> Any:
    """Return the keys as strings that numpy can sort and search."""
    return entries.view(_KEY)["first"]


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


class TierReader:
    """Lists and reads the blocks of all tiers, without counting a use or moving any."""

    def __init__(self, tiers: OpenedTiers, sources: Sources) -> None:
        self._files, self._sources = tiers.files, sources
        top = tiers.ports[0]
        self._memories = [(top.store, SlotBytes(top.store, top.pool.arena))]
        if tiers.lower is not None and (below := tiers.lower.memory) is not None:
            self._memories.append((below.store, SlotBytes(below.store, below.arena)))
        self.unreadable: set[bytes] = set()
        self.unlisted = 0
        """The blocks that the last listing has left out, because the files have lost their keys."""

    def entries(self) -> Entries:
        """Return one entry for each block. Memory is listed first, because blocks move down."""
        found = [self._in_memory(tier, store) for tier, (store, _) in enumerate(self._memories)]
        both = np.concatenate([self.in_files(), *found])
        return both[np.sort(np.unique(keys_in(both), return_index=True)[1])]

    def in_files(self) -> Entries:
        """Return the entries of the files by segments. A key that has moved may come twice."""
        if self._files is None:
            return np.zeros(0, ENTRY)
        unlisted: list[int] = []
        rows = self._files.log.live_entries(unlisted.append)
        self.unlisted = sum(unlisted)
        entries = np.zeros(len(rows), ENTRY)
        for name in ("key", "tenant", "flags"):
            entries[name] = rows[name]
        entries["write"] = rows["sequence"]
        entries["length"], entries["checksum"] = plain_facts(rows)
        entries["stored_length"], entries["stored_checksum"] = rows["length"], rows["checksum"]
        return entries

    def _in_memory(self, tier: int, store: BlockStore) -> Entries:
        with store.quiet():
            slots = np.flatnonzero(states(store.used_table) == SlotState.PUBLISHED)
            rows, keys = store.arrays.table[slots], store.arrays.by_key.keys[slots]
            owners, places = np.unique(store.owners(slots), return_inverse=True)
        entries = np.zeros(len(slots), ENTRY)
        entries["key"] = keys.view(ENTRY["key"]).ravel()
        entries["write"] = slots.astype(np.uint64) << _SLOT_SHIFT | rows["generation"]
        entries["write"] |= np.uint64(IN_MEMORY | tier << _TIER_SHIFT)
        entries["tenant"] = np.array([*map(self._sources.id_of, owners.tolist())], np.uint64)[
            places
        ]
        for name in ("length", "checksum"):
            entries[name] = entries[f"stored_{name}"] = rows[name]
        return entries

    def fill(self, entries: Entries, pack: Bytes) -> Mask:
        """Copy blocks from memory, or else from the files. One that has gone is left out."""
        is_read = np.zeros(len(entries), np.bool_)
        for store, memory in self._memories:
            rows = np.flatnonzero(~is_read & (entries["stored_length"] == entries["length"]))
            rows = rows[present(store, key_array(entries[rows]))]
            for first in range(0, len(rows), _PINNED_AT_ONCE):
                some = entries[rows[first : first + _PINNED_AT_ONCE]]
                slots = hold(store.arrays, key_words(key_array(some)))
                try:
                    for entry, slot in zip(
                        some[slots >= 0], slots[slots >= 0].tolist(), strict=True
                    ):
                        block = memory.read(slot, int(entry["length"]))
                        pack[entry["offset"] :][: len(block)] = block
                finally:
                    store.unpin(pinned := slots[slots >= 0], store.generations(pinned))
            is_read[rows] = are_right(entries[rows], pack)
        if self._files is not None:
            rows, address = np.flatnonzero(~is_read), pack.ctypes.data
            places = entries[rows][["key", "offset", "stored_length", "stored_checksum"]].tolist()
            records = [Record(key, address + at, *described) for key, at, *described in places]
            for row, each, status in zip(
                rows, records, self._files.log.fetch(records), strict=True
            ):
                is_read[row] = status is ItemStatus.OK
                if status not in (ItemStatus.OK, ItemStatus.NOT_FOUND):
                    self.unreadable.add(each.key)
        return is_read
