"""Finds the blocks that a target has: by their write without reading them, or by their digest."""

from __future__ import annotations

from hashlib import sha256
from typing import Any, NamedTuple

import numpy as np

from dpu_agent.core.block_entries import ENTRY, IN_MEMORY, Bytes, Entries
from dpu_agent.tiers.lower_tier import Mask

_WRITE = np.dtype({"names": ["first"], "formats": ["S48"], "itemsize": ENTRY.itemsize})
"""Key, length, checksum and write."""
_BLOCK_BYTES = 40
"""Key, length and checksum."""
_DIGEST_BYTES = ENTRY["digest"].itemsize
PLACE = ["stored_length", "stored_checksum", "pack", "offset", "digest"]
"""The fields that describe a block's bytes in a pack."""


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


class KnownBlocks:
    """Entries with their places in the target."""

    def __init__(self) -> None:
        self._entries = np.zeros(0, ENTRY)
        """Sorted by write."""
        self._by_digest: tuple[Any, Any] | None = None
        """The sorted digests, and the row of each."""

    def add(self, entries: Entries) -> None:
        """Take more entries. Of two with one write, the earlier stays."""
        both = np.concatenate([self._entries, entries])
        self._entries = both[np.unique(_writes(both), return_index=True)[1]]
        self._by_digest = None

    def by_write(self, entries: Entries) -> tuple[Entries, Mask]:
        """Return the entries whose write is known, with their places, and their mask."""
        rows, is_known = _search(_writes(self._entries), _writes(entries))
        return self._placed(entries[is_known], rows), is_known

    def by_digest(self, entries: Entries) -> tuple[Entries, Mask]:
        """Return the same for the entries whose bytes are known."""
        if self._by_digest is None:
            self._by_digest = np.unique(_digests(self._entries), return_index=True)
        digests, rows = self._by_digest
        at, is_known = _search(digests, _digests(entries))
        return self._placed(entries[is_known], rows[at]), is_known

    def _placed(self, entries: Entries, rows: Any) -> Entries:
        entries[PLACE] = self._entries[PLACE][rows]
        return entries


def _writes(entries: Entries) -> Any:
    return entries.view(_WRITE)["first"]


def _digests(entries: Entries) -> Any:
    return entries["digest"].view(f"S{_DIGEST_BYTES}")


def _search(ordered: Any, wanted: Any) -> tuple[Any, Mask]:
    """Return the positions of the wanted strings that are there, and their mask."""
    at = np.searchsorted(ordered, wanted)
    is_there = at < len(ordered)
    is_there[is_there] = ordered[at[is_there]] == wanted[is_there]
    return at[is_there], is_there
