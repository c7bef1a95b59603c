"""Backs up the blocks that have changed between their listing and their reading.

An overwrite moves an NVMe value to another block. A key that hosts keep overwriting would thus be
in no backup, so its present block is pinned first, and described afterwards.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator

import numpy as np

from dpu_agent.backup.known_blocks import Origin
from dpu_agent.backup.packs import Packer
from dpu_agent.backup.parts import BackupParts
from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.core.block_entries import (
    Bytes,
    Entries,
    TierReader,
    are_persistent,
    are_right,
    key_array,
)
from dpu_agent.segments.layout import EntryFlags
from dpu_agent.segments.requests import Advance
from dpu_agent.tiers.lower_tier import Mask
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.limits import KEY_BYTES, PACK_BYTES

_TRIES, _RETRY_S = 100, 0.02
"""A block that is being replaced cannot be read until its successor has arrived."""


class ChangedBlocks:
    """Runs in the thread of a backup."""

    def __init__(
        self, parts: BackupParts, origin: Origin, reader: TierReader, packer: Packer, told: Advance
    ) -> None:
        self._parts, self._blocks, self._told = parts, parts.blocks, told
        self._origin, self._reader, self._packer = origin, reader, packer
        self._values = parts.values.known()

    def mark_persistent(self, entries: Entries) -> None:
        """Mark the values of persistent keys. One listed during its Store lacks the mark."""
        unmarked = np.flatnonzero(~are_persistent(entries))
        rows, places = self._values.places_among(key_array(entries[unmarked]))
        by_place = self._blocks.is_persistent(places.reshape(-1, KEY_BYTES))
        is_persistent = by_place.reshape(places.shape[:2]).any(axis=1)
        entries["flags"][unmarked[rows[is_persistent]]] = EntryFlags.PERSISTENT

    def send(self, missed: Entries) -> Iterator[Entries]:
        """Send the present blocks for entries that could not be read, and yield their entries."""
        found: dict[bytes, tuple[Entries, Bytes]] = {}
        nbytes = 0
        for row, places in self._places_of(missed).items():
            if present := self._read(missed[row : row + 1], places):
                entry, block = present
                found[entry["key"].tobytes()] = present
                nbytes += len(block)
            self._told(0, 0)
            if nbytes >= PACK_BYTES:
                yield self._pack(found)
                found, nbytes = {}, 0
        if found:
            yield self._pack(found)

    def _places_of(self, missed: Entries) -> dict[int, KeyArray]:
        """Return the keys under which each block may be now, by its row."""
        keys = key_array(missed)
        rows = np.flatnonzero(self._blocks.exist(keys) == KeyStatus.OK)
        found = {row: keys[row : row + 1] for row in rows.tolist()}
        rows, places = self._values.places_among(keys)
        found.update(zip(rows.tolist(), places, strict=True))
        return found

    def _read(self, listed: Entries, places: KeyArray) -> tuple[Entries, Bytes] | None:
        if (key := listed["key"].tobytes()) in self._reader.unreadable:
            return None
        awaits_stamp = len(places) > 1 and bool(listed["stamp"][0])
        slots = self._parts.on_loop(self._pin(places, awaits_stamp=awaits_stamp))
        if slots is None:
            self._reader.unreadable.add(key)
        if slots is None or not len(slots):
            return None
        try:
            newest = self._parts.values.newest_of(self._blocks.store.stamps.of(slots))
            entry = self._reader.describe_pinned(slots[newest : newest + 1])
            block = self._blocks.pinned_bytes(int(slots[newest])).copy()
        finally:
            self._blocks.unpin(slots)
        entry["tenant"], entry["flags"] = listed["tenant"], listed["flags"]
        self._origin.stamp(entry)
        return entry, block

    async def _pin(self, places: KeyArray, *, awaits_stamp: bool) -> SlotArray | None:
        """Pin the blocks of some places in the top tier; return None if they cannot be read."""
        blocks, was_absent = self._blocks, False
        for tries_left in reversed(range(_TRIES)):
            async for _, slots in blocks.pinned_pieces(places):
                if not (awaits_stamp and tries_left) or blocks.store.stamps.of(slots).any():
                    return slots
                blocks.unpin(slots)  # its Store is still under way
            is_absent = not (blocks.exist(places) == KeyStatus.OK).any()
            if is_absent and was_absent:  # one look may miss a value that moves
                return np.zeros(0, np.int64)
            if not (was_absent := is_absent):
                await asyncio.sleep(_RETRY_S)
        return None

    def _pack(self, found: dict[bytes, tuple[Entries, Bytes]]) -> Entries:
        def fill(entries: Entries, pack: Bytes) -> Mask:
            for key, offset, length in entries[["key", "offset", "length"]].tolist():
                pack[offset : offset + length] = found[key][1]
            return are_right(entries, pack)

        entries = np.concatenate([entry for entry, _ in found.values()])
        is_sound = self._packer.send(entries, fill)
        self._reader.unreadable.update(entries["key"][~is_sound].tolist())
        return entries[is_sound]
