"""Finds the packs that backups still need, and writes those again of which they need little."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing
from itertools import compress

import numpy as np
from numpy.typing import NDArray

from dpu_agent.backup.known_blocks import PLACE
from dpu_agent.backup.manifests import listing
from dpu_agent.backup.packs import Packer, PackWorkers, by_pack, read_pack, rooms_of
from dpu_agent.backup.repository import BACKUPS, Repository
from dpu_agent.base.key_set import KeySet
from dpu_agent.core.block_entries import Bytes, Entries, are_right
from dpu_agent.segments.requests import Advance
from dpu_agent.tiers.lower_tier import Mask, key_rows

_SAMPLES = 63
_POINTS = (np.arange(_SAMPLES) + np.arange(_SAMPLES) * 0.618 % 1) / _SAMPLES
"""Places in a pack, as fractions of its size. The irregular steps suit any deletions."""
_LEAST_USED = 0.5
"""A pack of which the backups need less is written again without the rest."""
_OFFSET_BITS = 32


class Usage:
    """The objects that some backups name, and a bit for each sampled place that they need."""

    def __init__(
        self,
        repository: Repository,
        ids: Sequence[str],
        advance: Advance,
        *,
        is_strict: bool = False,
    ) -> None:
        """Read all manifests, or raise ``StorageFormatError``.

        If it ``is_strict``, a pack is sparse unless one list names all of its bytes.
        """
        self.packs, self._named = repository.sound_packs(), KeySet()
        covered = np.zeros(len(self.packs), np.uint64)
        is_used = np.zeros(len(self.packs), np.bool_)
        is_whole = is_used.copy()
        for name in ids:
            contents = (backup := repository.read(name)).contents
            parts = *contents.block_parts, *contents.conversation_parts
            self._named.add(key_rows([part.sha256 for part in parts]))
            for entries in repository.blocks_of(name, backup):
                self._named.add(key_rows(np.unique(entries["pack"]).tolist()))
                is_sound = (rows := self.packs.rows_of(entries)) >= 0
                np.bitwise_or.at(covered, rows[is_sound], _covered_by(entries[is_sound]))
                is_used[rows[is_sound]] = True
                if is_strict:
                    is_whole[_filled_by(entries[is_sound], rows[is_sound])] = True
                advance(0, 0)
        samples = np.zeros(len(covered), np.uint8)
        for bit in range(_SAMPLES):
            samples += (covered >> np.uint64(bit) & np.uint64(1)).astype(np.uint8)
        is_dense = is_whole if is_strict else samples >= _LEAST_USED * _SAMPLES
        self.is_sparse: Mask = is_used & ~is_dense
        """For each row of ``packs``."""

    def unused_among(self, names: Sequence[str]) -> list[str]:
        """Return the names of packs or parts that no backup has."""
        return list(compress(names, ~self._named.has(key_rows([*map(bytes.fromhex, names)]))))


def _covered_by(entries: Entries) -> Entries:
    """Return the bits of the sampled places within each block."""
    starts = entries["offset"].astype(np.int64)
    bounds = starts, starts + rooms_of(entries["stored_length"])
    first, end = (
        _POINTS.searchsorted(at / entries["pack_bytes"]).astype(np.uint64) for at in bounds
    )
    return (np.uint64(1) << end) - (np.uint64(1) << first)


def _filled_by(entries: Entries, packs: NDArray[np.int64]) -> NDArray[np.int64]:
    """Return those of the entries' packs that have no other bytes."""
    _, firsts = np.unique(packs << _OFFSET_BITS | entries["offset"], return_index=True)
    entries, packs = entries[firsts], packs[firsts]
    _, places = np.unique(packs, return_inverse=True)
    listed_bytes = np.bincount(places, rooms_of(entries["stored_length"]))
    filled: NDArray[np.int64] = packs[listed_bytes[places] >= entries["pack_bytes"]]
    return filled


def repack(repository: Repository, ids: Sequence[str], used: Usage, advance: Advance) -> bool:
    """Copy the blocks of mostly unused packs to new ones, and let the manifests name these."""
    if not used.is_sparse.any():
        return False
    with closing(PackWorkers()) as workers:
        mover = _BlockMover(repository, used, Packer(repository, workers, advance))
        for name in ids:
            has_moved = mover.move((backup := repository.read(name)).entries)
            for part in backup.contents.block_parts:
                if mover.move(entries := repository.entries_of(part)):
                    part.CopyFrom(repository.put_part(listing(entries)))
                    has_moved = True
                advance(0, 0)
            if has_moved:
                advance(0, 0)
                repository.target.put(BACKUPS, name, backup.emit())
    return True


class _BlockMover:
    """Copies each block once, however many backups have it."""

    def __init__(self, repository: Repository, used: Usage, packer: Packer) -> None:
        self._repository, self._used, self._packer = repository, used, packer
        self._memory = np.empty(int(used.packs.sizes[used.is_sparse].max()) + 1, np.uint8)
        self._opened, self._pack = "", self._memory[:0]

    def move(self, entries: Entries) -> bool:
        """Give the entries in sparse packs new places, and return whether any has one."""
        packs = self._used.packs.rows_of(entries)
        rows = np.flatnonzero((packs >= 0) & self._used.is_sparse[packs])
        rows = rows[np.lexsort((entries["offset"][rows], packs[rows]))]
        # The place stands for the write, because several writes may share one block.
        moving = entries[rows]
        moving["write"] = packs[rows] << _OFFSET_BITS | moving["offset"]
        is_moved = self._packer.send(moving, self._fill)
        entries[PLACE][rows[is_moved]] = moving[PLACE][is_moved]
        return bool(is_moved.any())

    def _fill(self, entries: Entries, into: Bytes) -> Mask:
        for name, nbytes, some in by_pack(entries):
            if name != self._opened:
                self._pack = read_pack(self._repository, name, nbytes, self._memory)
                self._opened = name
            for write, offset, length in some[["write", "offset", "stored_length"]].tolist():
                found = self._pack[write % (1 << _OFFSET_BITS) :][:length]
                into[offset:][: len(found)] = found
        return are_right(entries, into)
