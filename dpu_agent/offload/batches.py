"""Batches: the parts of a command that pass through one workspace together."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterator
from functools import partial

import numpy as np

from dpu_agent.data.cipher.cipher_state import WORKSPACE_BYTES
from dpu_agent.data.cipher.offloaded import BATCH_BUFFERS
from dpu_agent.offload.apply_work import RUN_BYTES
from dpu_agent.offload.step_threads import watched
from dpu_agent.offload.work import Bytes, Work, WorkItem
from kvlane.capsule import KeyStatus
from kvlane.errors import KvlaneError, StepError

BATCH_BYTES = 9 << 20
"""Input and output of a batch of several items: it stays cached, and outweighs its Python."""
LINE_BYTES = 64
NOTHING = np.empty(0, np.uint8)
_log = logging.getLogger(__name__)

Move = tuple[int, int, int, int]
"""An offset in the workspace, then the address, remote key and length of a range of the host."""


class OffloadBatch:
    """The server calls ``compute`` in a thread, and all other methods in the lane."""

    def __init__(self, work: Work) -> None:
        self.work, self.nbytes, self._stored_bytes = work, 0, 0
        self._items: list[tuple[WorkItem, int, int]] = []
        """Each item with the workspace offsets of its input and its output."""

    @property
    def is_long(self) -> bool:
        """Whether its one item exceeds a workspace."""
        return self.nbytes > WORKSPACE_BYTES

    def add(self, item: WorkItem) -> None:
        """Place an item behind the others."""
        out_at = self.nbytes + item.source.length + -item.source.length % LINE_BYTES
        self._items.append((item, self.nbytes, out_at))
        self.nbytes = out_at + item.room + -item.room % LINE_BYTES
        self._stored_bytes += item.stored_bytes

    def has_room(self, item: WorkItem) -> bool:
        """Return whether one more item fits."""
        fits = self.nbytes + item.source.length + item.room <= BATCH_BYTES
        return fits and len(self._items) < BATCH_BUFFERS and self._stored_bytes < RUN_BYTES

    def reads(self) -> list[Move]:
        """Return each item's source."""
        return [(at, *item.source) for item, at, _ in self._items if item.source.length]

    def compute(self, memory: Bytes) -> int:
        """Compute the items, and return the bytes that passed; a failure aborts only its item."""
        left = deque(self._buffers(memory))
        if not self.work.has_custom_step:
            self._compute(left)
        while left:
            try:
                watched(partial(self._compute, left))
            except StepError:
                item = left.popleft()[0]
                item.status, item.length = KeyStatus.STEP_FAILED, 0
        return sum(max(item.source.length, item.length) for item, _, _ in self._items)

    def _compute(self, left: deque[tuple[WorkItem, Bytes, Bytes]]) -> None:
        """Compute and remove the items. One whose step hangs stays the first."""
        work = self.work
        while left:
            item, source, out = left[0]
            try:
                if not work.is_cancelled:
                    work.compute(item, source, out)
            except StepError:  # the step's condition tells of it
                item.status, item.length = KeyStatus.STEP_FAILED, 0
            except Exception as error:  # the host must get a response
                item.status, item.length = KeyStatus.ABORTED, 0
                if not work.is_cancelled:
                    is_bug = not isinstance(error, KvlaneError)
                    _log.error("an offload step has failed: %s", error, exc_info=is_bug)
            left.popleft()

    def conclude(self, memory: Bytes) -> list[Move]:
        """Conclude each item, and return the outputs that go to the host."""
        for item, _, out in self._buffers(memory):
            self.work.conclude(item, out)
        return [
            (out_at + item.start, item.target.addr, item.target.rkey, item.length)
            for item, _, out_at in self._items
            if item.target.length and item.length and not item.status
        ]

    def abort(self) -> None:
        """Conclude each item as ABORTED, because there is no workspace."""
        for item, _, _ in self._items:
            item.status = KeyStatus.ABORTED
            self.work.conclude(item, NOTHING)

    def _buffers(self, memory: Bytes) -> Iterator[tuple[WorkItem, Bytes, Bytes]]:
        for item, at, out_at in self._items:
            yield item, memory[at : at + item.source.length], memory[out_at : out_at + item.room]


def item_batches(work: Work) -> list[OffloadBatch]:
    """Cut a command's items into batches, and conclude those that have failed already."""
    batches: list[OffloadBatch] = []
    for item in work.items():
        if item.status:
            work.conclude(item, NOTHING)
            continue
        if not batches or not batches[-1].has_room(item):
            batches.append(OffloadBatch(work))
        batches[-1].add(item)
    return batches
