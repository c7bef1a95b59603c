"""Packs: immutable objects of blocks, each block at a page, named by their SHA-256."""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from hashlib import sha256

import numpy as np
from numpy.typing import NDArray

from dpu_agent.backup.known_blocks import KnownBlocks, add_digests
from dpu_agent.backup.repository import DAMAGED, PACKS, PARTS, LoadEntries, Repository
from dpu_agent.base.environment import THIS_MACHINE, Environment
from dpu_agent.core.block_entries import Bytes, Entries
from dpu_agent.segments.direct_file import aligned_buffer
from dpu_agent.segments.layout import PAGE_BYTES
from dpu_agent.segments.requests import Advance
from dpu_agent.tiers.lower_tier import Mask, fitting_count
from dpu_agent.tiers.ssd.block_codec import BlockCodec
from kvlane.errors import StorageError
from kvlane.kernels.native.records import Address
from kvlane.limits import PACK_BYTES

Fill = Callable[[Entries, Bytes], Mask]
"""Reads blocks to their ``offset`` in a pack's memory, and returns which of them it has read."""
_AT_ONCE, _NICENESS = 3, 10
_FULL_BYTES = PACK_BYTES * 3 // 4
"""A pack with more is sent, because its rest would be filled by ever shorter reads."""


def _yield_to_hosts() -> None:
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _NICENESS)


class PackWorkers:
    """A few threads of low priority, each with the memory of one pack. One thread may call."""

    def __init__(self, environment: Environment = THIS_MACHINE) -> None:
        self._threads = environment.threads(_AT_ONCE, "kvlane-packs", _yield_to_hosts)
        self._busy: deque[tuple[Future[object], Bytes]] = deque()
        self._free: list[Bytes] = []

    def memory(self, nbytes: int) -> Bytes:
        """Return aligned memory for ``start``; this waits, and raises a worker's error."""
        while self._busy and (len(self._busy) >= _AT_ONCE or self._busy[0][0].done()):
            self._end_oldest()
        if self._free and len(found := self._free.pop()) >= nbytes:
            return found
        return np.frombuffer(aligned_buffer(max(nbytes, PACK_BYTES) + 1), np.uint8)

    def start(self, work: Callable[[], object], memory: Bytes) -> None:
        """Begin work, after which its memory is used again."""
        self._busy.append((self._threads.submit(work), memory))

    def wait(self) -> None:
        """Wait for all work."""
        while self._busy:
            self._end_oldest()

    def _end_oldest(self) -> None:
        future, memory = self._busy.popleft()
        future.result()
        self._free.append(memory)

    def close(self) -> None:
        """Wait for the work that has begun, and drop the rest."""
        self._threads.shutdown(cancel_futures=True)


def read_pack(repository: Repository, name: str, nbytes: int, memory: Bytes) -> Bytes:
    """Return what the target has of a pack, with one more byte if it is too long."""
    return memory[: max(repository.target.read(PACKS, name, memory[: nbytes + 1].data), 0)]


def decoded_blocks(entries: Entries, pack: Bytes) -> Iterator[Bytes | None]:
    """Yield each block of a pack as the tiers had it, or None for a damaged one."""
    codec = None
    for offset, stored, length in entries[["offset", "stored_length", "length"]].tolist():
        if stored == length:
            yield pack[offset : offset + length]
            continue
        codec = codec or BlockCodec(1, 1, int(entries["length"].max()))
        (block := np.empty(length, np.uint8))[:stored] = pack[offset : offset + stored]
        yield block if codec.decode(Address(block.ctypes.data), stored, length) else None


def by_pack(entries: Entries) -> Iterator[tuple[str, int, Entries]]:
    """Yield each pack's name, size and entries by offset, in the order of their first entries."""
    _, firsts, packs = np.unique(entries["pack"], return_index=True, return_inverse=True)
    order = np.lexsort((entries["offset"], turns := firsts[packs]))
    for rows in np.split(order, np.flatnonzero(np.diff(turns[order])) + 1) if len(order) else ():
        some = entries[rows]
        yield some["pack"][0].tobytes().hex(), int(some["pack_bytes"][0]), some


def rooms_of(lengths: NDArray[np.uint32]) -> NDArray[np.int64]:
    """Round lengths up to whole pages."""
    return -(-lengths.astype(np.int64) // PAGE_BYTES) * PAGE_BYTES


def _close_gaps(entries: Entries, pack: Bytes, end: int) -> int:
    """Move blocks up to ``end``, one behind the other and padded with zeros; return their end."""
    rooms = rooms_of(entries["stored_length"]).tolist()
    for row, (offset, nbytes) in enumerate(entries[["offset", "stored_length"]].tolist()):
        if offset != end:
            pack[end : end + nbytes] = pack[offset : offset + nbytes]
            entries["offset"][row] = end
        pack[end + nbytes : end + rooms[row]] = 0
        end += rooms[row]
    return end


class Packer:
    """Knows where a target has each block, and sends those that it lacks."""

    def __init__(self, repository: Repository, workers: PackWorkers, advance: Advance) -> None:
        self._repository, self._workers, self._advance = repository, workers, advance
        self._damaged = repository.target.list(DAMAGED)
        self._sound, self._known = repository.packs(self._damaged), KnownBlocks(repository)
        self.sent_bytes = 0
        self.coming_bytes = 0
        """An estimate of the bytes that later calls of ``send`` bring, for the progress."""
        self._done_bytes = 0
        self._counting = threading.Lock()

    def learn(self, load: LoadEntries) -> int:
        """Note a part's blocks whose packs are there, and return the number of all."""
        return self._known.learn(load, self._sound)

    def expect(self, coming_bytes: int) -> None:
        """Set ``coming_bytes``."""
        self.coming_bytes = coming_bytes

    def send(self, entries: Entries, fill: Fill) -> Mask:
        """Give entries their places, and return which have one.

        This reads the blocks of unknown writes, and packs those whose bytes the target lacks.
        """
        is_placed = self._known.place_by_write(entries)
        unknown = left = np.flatnonzero(~is_placed)
        total = self._done_bytes + int(rooms_of(entries["stored_length"][left]).sum())
        memory, end, packed = np.zeros(0, np.uint8), 0, left[:0]
        while len(left):
            rooms = rooms_of(entries["stored_length"][left[: PACK_BYTES // PAGE_BYTES]])
            rooms = rooms[: max(1, fitting_count(rooms, PACK_BYTES - end))]
            fits = not end or end + rooms.sum() <= PACK_BYTES
            if fits:
                if rooms.sum() > len(memory):
                    memory = self._workers.memory(int(rooms.sum()))
                rows, left = left[: len(rooms)], left[len(rooms) :]
                entries["offset"][rows] = end + np.cumsum(rooms) - rooms
                some = entries[rows := rows[fill(entries[rows], memory)]]
                is_new = ~self._known.place_by_digest(some, memory)
                end = _close_gaps(new := some[is_new], memory, end)
                some[is_new] = new
                entries[rows], is_placed[rows] = some, True
                packed = np.concatenate([packed, rows[is_new]])
                self._done_bytes += int(rooms.sum())
            if end and (not fits or end > _FULL_BYTES or not len(left)):
                self._workers.start(partial(self._put, memory[:end], entries, packed), memory)
                memory, end, packed = memory[:0], 0, left[:0]
            self._advance(self._done_bytes, total + self.coming_bytes)
        self._workers.wait()
        self._known.add(entries[unknown[is_placed[unknown]]])
        return is_placed

    def remove_scratch(self) -> None:
        """Remove the lists of the blocks that were sent. A prune removes those that stay."""
        with suppress(StorageError):  # the keys may not delete
            for part in self._known.scratch:
                self._repository.target.delete(PARTS, part.sha256.hex())

    def _put(self, pack: Bytes, entries: Entries, rows: NDArray[np.intp]) -> None:
        """Send a pack, and give the entries of its blocks its name and their digests."""
        add_digests(packed := entries[rows], pack)
        entries["digest"][rows] = packed["digest"]
        digest, target = sha256(pack.data).digest(), self._repository.target
        name = digest.hex()
        if not self._sound.has(name, len(pack)):  # else an interrupted backup has sent it
            target.put(PACKS, name, pack.data)
            with self._counting:
                self.sent_bytes += len(pack)
        if name in self._damaged:
            with suppress(StorageError):  # the keys may not delete; the pack is then sent again
                target.delete(DAMAGED, name)
        entries["pack"][rows], entries["pack_bytes"][rows] = np.void(digest), len(pack)
