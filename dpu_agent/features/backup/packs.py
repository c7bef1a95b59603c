"""Packs: immutable objects of blocks, each block at a page, named by their SHA-256."""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from hashlib import sha256

import numpy as np
from numpy.typing import NDArray

from dpu_agent.core.block_entries import ENTRY, Bytes, Entries
from dpu_agent.features.backup.manifests import Backup, identities
from dpu_agent.features.backup.repository import DAMAGED, PACKS, Repository
from dpu_agent.segments.direct_file import aligned_buffer
from dpu_agent.segments.layout import PAGE_BYTES
from dpu_agent.segments.requests import Advance
from dpu_agent.tiers.lower_tier import Mask, fitting_count
from kvlane.limits import PACK_BYTES

Fill = Callable[[Entries, Bytes], Mask]
"""Reads blocks to their ``offset`` in a pack's memory, and returns which of them it has read."""
_AT_ONCE, _NICENESS = 3, 10
_PLACE = ["stored_length", "stored_checksum", "pack", "offset"]


def _yield_to_hosts() -> None:
    with suppress(OSError):
        os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _NICENESS)


class PackWorkers:
    """A few threads of low priority, each with the memory of one pack. One thread may call."""

    def __init__(self) -> None:
        self._threads = ThreadPoolExecutor(_AT_ONCE, "kvlane-packs", _yield_to_hosts)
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


class Packer:
    """Knows where a target has each block, and sends those that it lacks."""

    def __init__(self, repository: Repository, workers: PackWorkers, advance: Advance) -> None:
        self._repository, self._workers, self._advance = repository, workers, advance
        self._sound, self._damaged = repository.sound_packs(), repository.target.list(DAMAGED)
        self._known = np.zeros(0, ENTRY)
        """Sorted by identity. Their ``pack`` counts ``packs``."""
        self.packs: list[tuple[str, int]] = []
        self.sent: list[int] = []
        """The size of each pack that was sent."""
        self._done_bytes = 0

    def learn(self, backup: Backup, without: Iterable[str] = ()) -> None:
        """Note the blocks of a backup whose packs are there."""
        packs, shunned = list(backup.packs.items()), set(without)
        is_there = [self._sound.get(name) == n and name not in shunned for name, n in packs]
        entries = backup.entries[np.array(is_there, np.bool_)[backup.entries["pack"]]]
        entries["pack"] += len(self.packs)
        self.packs += packs
        self._add(entries)

    def _add(self, entries: Entries) -> None:
        both = np.concatenate([self._known, entries])
        self._known = both[np.unique(identities(both), return_index=True)[1]]

    def placed(self, entries: Entries) -> tuple[Entries, Mask]:
        """Return those of the entries that the target has, with their places, and their mask."""
        at = np.searchsorted(identities(self._known), identities(entries))
        is_known = at < len(self._known)
        is_known[is_known] = identities(self._known)[at[is_known]] == identities(entries)[is_known]
        found = entries[is_known]
        found[_PLACE] = self._known[_PLACE][at[is_known]]
        return found, is_known

    def send(self, entries: Entries, fill: Fill) -> None:
        """Pack the blocks that the target lacks, as far as ``fill`` finds them."""
        left, sent = entries[~self.placed(entries)[1]], []
        total = self._done_bytes + int(rooms_of(left["stored_length"]).sum())
        while len(left):
            rooms = rooms_of(left["stored_length"][: PACK_BYTES // PAGE_BYTES])
            rooms = rooms[: max(1, fitting_count(rooms, PACK_BYTES))]
            some, left, ends = left[: len(rooms)], left[len(rooms) :], np.cumsum(rooms)
            some["pack"], some["offset"] = len(self.packs), ends - rooms
            is_read = fill(some, memory := self._workers.memory(int(ends[-1])))
            for start, end in zip(
                some["offset"] + some["stored_length"] * is_read, ends, strict=True
            ):
                memory[start:end] = 0
            if is_read.any():
                sent.append(some[is_read])
                self._start(memory, int(ends[is_read][-1]))
            self._done_bytes += int(ends[-1])
            self._advance(self._done_bytes, total)
        self._workers.wait()
        self._add(np.concatenate([entries[:0], *sent]))

    def _start(self, memory: Bytes, nbytes: int) -> None:
        number, target = len(self.packs), self._repository.target
        self.packs.append(("", nbytes))

        def put() -> None:
            name = sha256(pack := memory[:nbytes].data).hexdigest()
            if self._sound.get(name) != nbytes:  # else an interrupted backup has sent it
                target.put(PACKS, name, pack)
                self.sent.append(nbytes)
            if name in self._damaged:
                target.delete(DAMAGED, name)
            self.packs[number] = name, nbytes

        self._workers.start(put, memory)
