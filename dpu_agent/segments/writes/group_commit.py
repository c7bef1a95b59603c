"""Tracks which batches of an open segment a sync makes durable.

Batches are written concurrently, but recovery reads them in order. A batch is therefore durable
only after a sync that began when it and all earlier batches were written.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass


@dataclass(eq=False, slots=True)
class _Place[T]:
    end: int
    batch: T | None = None
    """The written batch, if it waits for a sync."""
    written: bool = False


class GroupCommit[T]:
    """Three growing offsets of a segment: allocated (``given``), written without a gap, synced."""

    def __init__(self, start: int) -> None:
        self.given = self.written_through = self.synced_through = start
        self.broken = False
        self.sound_end: int | None = None
        """The offset that was synced at the first failure; None once the rest is cut off."""
        self._places: dict[int, _Place[T]] = {}
        self._waiting: deque[tuple[int, T]] = deque()
        self._syncing = False

    @property
    def idle(self) -> bool:
        """Whether no write or sync is in progress or pending."""
        return not self._places and not self._waiting and not self._syncing

    def begin(self, nbytes: int) -> int:
        """Allocate room for a batch, and return its offset."""
        offset = self.given
        self.given += nbytes
        self._places[offset] = _Place(self.given)
        return offset

    def wrote(self, offset: int, waits: T | None) -> None:
        """Mark a batch as written. ``synced`` later returns ``waits``, unless it is None."""
        place = self._places[offset]
        place.written, place.batch = True, waits
        while self._places and self._places[first := next(iter(self._places))].written:
            done = self._places.pop(first)
            self.written_through = done.end
            if done.batch is not None:
                self._waiting.append((done.end, done.batch))

    def fail(self) -> list[T]:
        """Mark the segment as broken, and return the batches that were waiting for a sync."""
        if not self.broken:
            self.broken, self.sound_end = True, self.synced_through
        lost = [batch for _, batch in self._waiting]
        lost += [place.batch for place in self._places.values() if place.batch is not None]
        self._waiting.clear()
        for offset in [at for at, place in self._places.items() if place.written]:
            self.drop(offset)
        return lost

    def drop(self, offset: int) -> None:
        """Forget a finished or failed write of a broken segment."""
        self._places.pop(offset, None)

    def sync_wanted(self) -> int | None:
        """Return the offset that the caller must sync now; None if no sync is due or one runs."""
        if self._syncing or not self._waiting:
            return None
        self._syncing = True
        return self.written_through

    def synced(self, mark: int) -> list[T]:
        """Record a successful sync up to ``mark``, and return the batches that became durable."""
        self._syncing = False
        self.synced_through = max(self.synced_through, mark)
        released: list[T] = []
        while self._waiting and self._waiting[0][0] <= mark:
            released.append(self._waiting.popleft()[1])
        return released

    def sync_failed(self) -> list[T]:
        """Record a failed sync, like ``fail``. A retry could report success for lost data."""
        self._syncing = False
        return self.fail()
