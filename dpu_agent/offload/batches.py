"""Batches: the parts of a command that pass through one workspace together."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator
from typing import Protocol

import numpy as np

from dpu_agent.data.offloaded import BATCH_BUFFERS
from dpu_agent.offload.work import Bytes, Work, WorkItem, overlap
from kvlane.capsule import KeyStatus
from kvlane.errors import KvlaneError

BATCH_BYTES = 9 << 20
"""Input and output of a batch of several items: it stays cached, and outweighs its Python."""
LINE_BYTES = 64
NOTHING = np.empty(0, np.uint8)
_log = logging.getLogger(__name__)

Move = tuple[int, int, int, int]
"""An offset in the workspace, then the address, remote key and length of a range of the host."""


class OffloadBatch(Protocol):
    """The server calls ``compute`` in a thread, and all other methods in the lane."""

    nbytes: int
    is_delivered: bool
    """True if ``compute`` has left all outputs in the host, so that only the results are due."""

    @property
    def work(self) -> Work:
        """The command to which the batch belongs."""

    def reads(self) -> list[Move]:
        """Return the ranges that fill the workspace."""

    def compute(self, memory: Bytes) -> int:
        """Write the outputs into the workspace; return the bytes that the steps have passed."""

    def conclude(self, memory: Bytes) -> tuple[list[Move], list[OffloadBatch]]:
        """Write the results; return the ranges for the host, and batches that are to follow."""

    def abort(self) -> None:
        """Write ABORTED as each result, because there is no workspace."""


class ItemBatch:
    """A batch of any items."""

    def __init__(self, work: Work) -> None:
        self.work, self.nbytes, self.is_delivered = work, 0, False
        self._items: list[tuple[WorkItem, int, int]] = []
        """Each item with the workspace offsets of its input and its output."""

    def add(self, item: WorkItem) -> None:
        """Place an item behind the others."""
        out_at = self.nbytes + item.source.length + -item.source.length % LINE_BYTES
        self._items.append((item, self.nbytes, out_at))
        self.nbytes = out_at + item.room + -item.room % LINE_BYTES

    def has_room(self, item: WorkItem) -> bool:
        """Return whether one more item fits."""
        fits = self.nbytes + item.source.length + item.room <= BATCH_BYTES
        return fits and len(self._items) < BATCH_BUFFERS

    def reads(self) -> list[Move]:
        """Return each item's source."""
        return [(at, *item.source) for item, at, _ in self._items if item.source.length]

    def compute(self, memory: Bytes) -> int:
        """Compute the items in turn; a failure aborts only its item."""
        return self._compute(self._buffers(memory))

    def _compute(self, buffers: Iterable[tuple[WorkItem, Bytes, Bytes]]) -> int:
        work, nbytes = self.work, 0
        for item, source, out in buffers:
            try:
                if not work.is_cancelled:
                    work.compute(item, source, out)
                    nbytes += max(len(source), item.length)
            except Exception as error:  # the host must get a response
                item.status, item.length = KeyStatus.ABORTED, 0
                if not work.is_cancelled:
                    is_bug = not isinstance(error, KvlaneError)
                    _log.error("an offload step has failed: %s", error, exc_info=is_bug)
        return nbytes

    def conclude(self, memory: Bytes) -> tuple[list[Move], list[OffloadBatch]]:
        """Conclude each item, and return the outputs that go to the host."""
        for item, _, out in self._buffers(memory):
            self.work.conclude(item, out)
        return [
            (out_at + item.start, item.target.addr, item.target.rkey, item.length)
            for item, _, out_at in self._items
            if item.target.length and item.length and not item.status
        ], []

    def abort(self) -> None:
        """Conclude each item as ABORTED."""
        for item, _, _ in self._items:
            item.status = KeyStatus.ABORTED
            self.work.conclude(item, NOTHING)

    def _buffers(self, memory: Bytes) -> Iterator[tuple[WorkItem, Bytes, Bytes]]:
        for item, at, out_at in self._items:
            yield item, memory[at : at + item.source.length], memory[out_at : out_at + item.room]


class InPlaceBatch(ItemBatch):
    """Items that are computed in the host's memory. Without a view, an ``ItemBatch`` follows."""

    def reads(self) -> list[Move]:
        """Return nothing."""
        return []

    def compute(self, memory: Bytes) -> int:  # noqa: ARG002
        """Compute the items, unless their buffers overlap or are out of reach."""
        items, view = [item for item, _, _ in self._items], self.work.command.view
        sources = [item.source for item in items]
        targets = [(item.target.addr, item.target.rkey, item.room) for item in items]
        if view is None or overlap([*sources, *targets]):
            return 0
        with view(sources, targets) as lent:
            if lent is None:
                return 0
            self.is_delivered, arrays = True, [np.frombuffer(each, np.uint8) for each in lent]
            return self._compute(zip(items, arrays, arrays[len(items) :], strict=False))

    def conclude(self, memory: Bytes) -> tuple[list[Move], list[OffloadBatch]]:  # noqa: ARG002
        """Conclude each item, or pass all on to a workspace."""
        following = ItemBatch(self.work)
        for item, _, _ in self._items:
            if self.is_delivered:
                self.work.conclude(item, NOTHING)
            else:
                following.add(item)
        return [], [] if self.is_delivered else [following]


def item_batches(work: Work, items: Iterable[WorkItem]) -> list[OffloadBatch]:
    """Cut items into batches, and conclude those that have failed already."""
    batches: list[ItemBatch] = []
    for item in items:
        if item.status:
            work.conclude(item, NOTHING)
            continue
        if not batches or not batches[-1].has_room(item):
            batches.append(InPlaceBatch(work) if work.runs_in_place else ItemBatch(work))
        batches[-1].add(item)
    return list(batches)
