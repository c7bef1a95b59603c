"""Finds the blocks that a target has: by their write without reading them, or by their digest.

Memory has eight bytes for a block, which name the part of a manifest that lists it. Blocks are
asked for in about the order of their parts, so a few parts in memory answer most questions.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial
from hashlib import sha256
from typing import Any, NamedTuple

import numpy as np

from dpu_agent.backup.manifests import listing
from dpu_agent.backup.pack_table import PackTable
from dpu_agent.backup.repository import LoadEntries, Repository
from dpu_agent.base.key_set import Fingerprints, SortedRuns
from dpu_agent.core.block_entries import ENTRY, IN_MEMORY, Bytes, Entries, key_array
from dpu_agent.tiers.lower_tier import Mask
from kvlane.control.v1.backups_pb2 import BackupPart
from kvlane.errors import StorageFormatError
from kvlane.limits import BACKUP_PART_BLOCKS

_WRITE = np.dtype({"names": ["first"], "formats": ["S48"], "itemsize": ENTRY.itemsize})
"""Key, length, checksum and write."""
_BLOCK_BYTES = 40
"""Key, length and checksum."""
_BLOCK = np.dtype({"names": ["first"], "formats": [f"S{_BLOCK_BYTES}"], "itemsize": ENTRY.itemsize})
_DIGEST_BYTES = ENTRY["digest"].itemsize
PLACE = ["stored_length", "stored_checksum", "pack", "pack_bytes", "offset", "digest"]
"""The fields that describe a block's bytes in a pack."""
_PART_MASK = np.uint64((1 << 20) - 1)
"""The bits of a part's number, below those of a key's fingerprint."""
_CACHED_PARTS = 3

_Names = Callable[[Entries], Any]
"""Gives the strings by which entries are compared."""


class Origin(NamedTuple):
    """The random ids that tell an agent's writes from those of other agents and runs."""

    log_id: bytes
    run_id: bytes

    def stamp(self, entries: Entries) -> None:
        """Make the writes unique: those in files for the log, and those in memory for the run."""
        of_log, of_run = (np.frombuffer(each, "<u8", 1)[0] for each in self)
        entries["write"] ^= np.where(entries["write"] >= IN_MEMORY, of_run, of_log)


def add_digests(entries: Entries, pack: Bytes) -> None:
    """Compute the digests of blocks that lie at their offsets."""
    for row, (offset, nbytes) in enumerate(entries[["offset", "stored_length"]].tolist()):
        hashed = sha256(entries[row].tobytes()[:_BLOCK_BYTES])
        hashed.update(pack[offset : offset + nbytes].data)
        entries["digest"][row] = np.void(hashed.digest()[:_DIGEST_BYTES])


class _Part:
    """Entries that can be searched."""

    def __init__(self, entries: Entries) -> None:
        self.entries = entries
        self._orders: dict[_Names, tuple[Any, Any]] = {}

    def find(self, wanted: Entries, names_of: _Names) -> tuple[Entries, Mask]:
        """Return the entries that equal some of the wanted ones, and the mask of those."""
        if names_of not in self._orders:
            self._orders[names_of] = np.unique(names_of(self.entries), return_index=True)
        (ordered, rows), names = self._orders[names_of], names_of(wanted)
        at: Any = np.searchsorted(ordered, names)
        is_there = at < len(ordered)
        is_there[is_there] = ordered[at[is_there]] == names[is_there]
        return self.entries[rows[at[is_there]]], is_there


class KnownBlocks:
    """Entries with their places in the target. One thread may call."""

    def __init__(self, repository: Repository) -> None:
        self._repository = repository
        self._fingerprints_of, self._index = Fingerprints(), SortedRuns()
        self._added = _Part(np.zeros(0, ENTRY))
        """The last entries of ``add``, which are in no index yet."""
        self._loaders: list[LoadEntries] = []
        self._part = lru_cache(_CACHED_PARTS)(partial(_loaded, self._loaders))
        self.scratch: list[BackupPart] = []
        """The parts that ``add`` has written, which no manifest names."""

    def learn(self, load: LoadEntries, packs: PackTable) -> int:
        """Note a backup's blocks whose packs are sound, and return the number of all."""
        entries = load()
        self._note(entries, lambda: (found := load())[packs.rows_of(found) >= 0])
        return len(entries)

    def add(self, entries: Entries) -> None:
        """Note blocks that have just got their places."""
        both = np.concatenate([self._added.entries, entries])
        if len(both) >= BACKUP_PART_BLOCKS:
            self.scratch.append(part := self._repository.put_part(listing(both)))
            self._note(both, partial(self._repository.entries_of, part))
            both = both[:0].copy()
        self._added = _Part(both)

    def _note(self, entries: Entries, load: LoadEntries) -> None:
        if len(self._loaders) <= _PART_MASK:  # further blocks are merely sent again
            self._index.add(self._lowest_words(entries) | np.uint64(len(self._loaders)))
            self._loaders.append(load)

    def place_by_write(self, entries: Entries) -> Mask:
        """Give the entries whose write is known their places, and return their mask."""
        return self._place(entries, _writes)

    def place_by_digest(self, entries: Entries, pack: Bytes) -> Mask:
        """Do the same for the entries whose bytes, at their offsets in ``pack``, are known.

        It hashes only those whose key, length and checksum are known, which a digest includes.
        """
        is_known = self._place(entries.copy(), _blocks)
        add_digests(alike := entries[rows := np.flatnonzero(is_known)], pack)
        is_known[rows] = self._place(alike, _digests)
        entries[rows] = alike
        return is_known

    def _place(self, entries: Entries, names_of: _Names) -> Mask:
        is_known = np.zeros(len(entries), np.bool_)

        def place(rows: Any, part: _Part) -> None:
            found, is_there = part.find(entries[rows], names_of)
            entries[PLACE][rows[is_there]] = found[PLACE]
            is_known[rows[is_there]] = True

        place(np.arange(len(entries)), self._added)
        lowest = self._lowest_words(entries)
        rows, words = self._index.between(lowest, lowest | _PART_MASK)
        numbers = words & _PART_MASK
        distinct, counts = np.unique(numbers, return_counts=True)
        for number in distinct[np.argsort(-counts, kind="stable")].tolist():
            if len(left := rows[(numbers == number) & ~is_known[rows]]):
                place(left, self._part(number))
        return is_known

    def _lowest_words(self, entries: Entries) -> Any:
        return self._fingerprints_of(key_array(entries)) & ~_PART_MASK


def _loaded(loaders: list[LoadEntries], number: int) -> _Part:
    try:
        return _Part(loaders[number]())
    except StorageFormatError:  # its blocks are sent again
        return _Part(np.zeros(0, ENTRY))


def _writes(entries: Entries) -> Any:
    return entries.view(_WRITE)["first"]


def _blocks(entries: Entries) -> Any:
    return entries.view(_BLOCK)["first"]


def _digests(entries: Entries) -> Any:
    return entries["digest"].view(f"S{_DIGEST_BYTES}")
