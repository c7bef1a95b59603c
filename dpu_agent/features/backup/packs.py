"""Packs: immutable objects of blocks, each block at a page, named by their SHA-256."""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import suppress
from hashlib import sha256

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.environment import THIS_MACHINE, Environment
from dpu_agent.core.block_entries import Bytes, Entries
from dpu_agent.features.backup.known_blocks import KnownBlocks, add_digests
from dpu_agent.features.backup.manifests import Backup
from dpu_agent.features.backup.repository import DAMAGED, PACKS, Repository
from dpu_agent.segments.direct_file import aligned_buffer
from dpu_agent.segments.layout import PAGE_BYTES
from dpu_agent.segments.requests import Advance
from dpu_agent.tiers.lower_tier import Mask, fitting_count
from kvlane.errors import StorageError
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
        while self._busy and (len(self._busy) > _AT_ONCE or self._busy[0][0].done()):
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


def by_pack(entries: Entries) -> Iterator[tuple[int, Entries]]:
    """Yield the number of each pack with its entries, in the order of their offsets."""
    entries = entries[np.lexsort((entries["offset"], entries["pack"]))]
    numbers, firsts = np.unique(entries["pack"], return_index=True)
    yield from zip(numbers.tolist(), np.split(entries, firsts[1:]), strict=False)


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
        self._sound, self._damaged = repository.sound_packs(), repository.target.list(DAMAGED)
        self._known = KnownBlocks()
        """Their ``pack`` counts ``packs``."""
        self.packs: list[tuple[str, int]] = []
        self.sent: list[int] = []
        """The size of each pack that was sent."""
        self._done_bytes = 0

    def learn(self, backup: Backup) -> None:
        """Note the blocks of a backup whose packs are there."""
        packs = list(backup.packs.items())
        is_there = [self._sound.get(name) == nbytes for name, nbytes in packs]
        entries = backup.entries[np.array(is_there, np.bool_)[backup.entries["pack"]]]
        entries["pack"] += len(self.packs)
        self.packs += packs
        self._known.add(entries)

    def placed(self, entries: Entries) -> tuple[Entries, Mask]:
        """Return those of the entries that the target has, with their places, and their mask."""
        return self._known.by_write(entries)

    def send(self, entries: Entries, fill: Fill) -> None:
        """Read the blocks of unknown writes, and pack those whose bytes the target lacks."""
        left, placed = entries[~self.placed(entries)[1]], [entries[:0]]
        total = self._done_bytes + int(rooms_of(left["stored_length"]).sum())
        memory, end = np.zeros(0, np.uint8), 0
        while len(left):
            rooms = rooms_of(left["stored_length"][: PACK_BYTES // PAGE_BYTES])
            rooms = rooms[: max(1, fitting_count(rooms, PACK_BYTES - end))]
            if end and end + rooms.sum() > PACK_BYTES:
                self._start(memory, end)
                memory, end = memory[:0], 0
                continue
            if rooms.sum() > len(memory):
                memory = self._workers.memory(int(rooms.sum()))
            some, left = left[: len(rooms)], left[len(rooms) :]
            some["pack"], some["offset"] = len(self.packs), end + np.cumsum(rooms) - rooms
            some = some[fill(some, memory)]
            add_digests(some, memory)
            known, is_known = self._known.by_digest(some)
            end = _close_gaps(new := some[~is_known], memory, end)
            placed += [known, new]
            if end and (end > _FULL_BYTES or not len(left)):
                self._start(memory, end)
                memory, end = memory[:0], 0
            self._done_bytes += int(rooms.sum())
            self._advance(self._done_bytes, total)
        self._workers.wait()
        self._known.add(np.concatenate(placed))

    def _start(self, memory: Bytes, nbytes: int) -> None:
        number, target = len(self.packs), self._repository.target
        self.packs.append(("", nbytes))

        def put() -> None:
            name = sha256(pack := memory[:nbytes].data).hexdigest()
            if self._sound.get(name) != nbytes:  # else an interrupted backup has sent it
                target.put(PACKS, name, pack)
                self.sent.append(nbytes)
            if name in self._damaged:
                with suppress(StorageError):  # the keys may not delete; the pack is then sent again
                    target.delete(DAMAGED, name)
            self.packs[number] = name, nbytes

        self._workers.start(put, memory)
