"""Saves of whole blocks, which the scheduler holds until their ticket is reported."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.agent_link import unbroken
from host_driver.integrations.mover.jobs import Batch, Job, Wait
from host_driver.integrations.mover.threads import Mover
from host_driver.integrations.nonfinite import NonfiniteDrops, NonfiniteRequests
from host_driver.integrations.vllm.protocol.figures import Figures
from host_driver.integrations.vllm.protocol.plan import BlockRun
from host_driver.integrations.vllm.worker.staged_cache import Buffer, StagedCache
from host_driver.results import StoreResult
from kvlane.capsule import KeyArray


class _RunSave(Job):
    """Stores one run, which may be empty, up to its request's first NaN or infinity."""

    def __init__(
        self,
        staged: StagedCache,
        run: BlockRun,
        nonfinite: NonfiniteRequests,
        report: Callable[[BlockRun, int, int], None],
    ) -> None:
        self._nonfinite = nonfinite
        self._nonfinite_blocks = 0
        self._staged = staged
        self._run = run
        self._report = report
        self._cache = staged.caches[run.group]
        self._parts = len(staged.roots[run.group])
        self._spans = list(staged.spans(run.group, len(run.names), self._cache.block_bytes))
        self._keys: KeyArray
        self._gathered = deque[tuple[Buffer, NDArray[np.bool_]]]()
        """The batches that the device copies ahead, each with its marks of NaN or infinity."""
        self._saved_blocks = 0
        self.batches = len(self._spans)
        self.nbytes = len(run.names) * self._cache.block_bytes
        self.request, self.terms = run.request_id, run.terms

    def open(self, batch: int, slot: int) -> Batch | None:  # noqa: ARG002
        run = self._run
        span = self._spans[batch]
        if run.request_id in self._nonfinite:
            self._nonfinite_blocks = self._nonfinite_blocks or len(run.names) - span.start
            return None
        if batch == 0:
            self._keys = self._staged.keys(run.group, run.names)
        for ahead in self._spans[batch + len(self._gathered) : batch + 2]:
            self._gather(ahead)
        buffer, marks = self._gathered.popleft()
        buffer.wait()
        rows = buffer.rows(len(marks), self._cache.block_bytes)
        if marks.any():
            rows = rows[: unbroken(~marks)]
            span = slice(span.start, span.start + len(rows))
            self._nonfinite.add(run.request_id)
            self._nonfinite_blocks = len(run.names) - span.stop
            if not len(rows):
                return None
        keys = self._keys[span.start * self._parts : span.stop * self._parts]
        return Batch(keys, rows.reshape(len(keys), -1), positions=run.positions[span])

    def settle(self, batch: int, slot: int, result: StoreResult) -> bool:  # noqa: ARG002
        self._saved_blocks += int(result.ok.reshape(-1, self._parts).all(axis=1).sum())
        return True

    def drain(self) -> None:
        for buffer, _ in self._gathered:
            buffer.wait()

    def end(self) -> None:
        self._report(self._run, self._saved_blocks, self._nonfinite_blocks)

    def _gather(self, span: slice) -> None:
        buffer, marks = self._staged.take(), np.zeros(span.stop - span.start, np.bool_)
        rows = buffer.rows(len(marks), self._cache.block_bytes)
        buffer.copy = self._cache.gather(self._run.block_ids[span], rows, marks)
        self._gathered.append((buffer, marks))


class Saver:
    """Reports each save's ticket once, also if its blocks were dropped."""

    def __init__(
        self,
        mover: Mover,
        staged: StagedCache,
        figures: Figures,
        drops: NonfiniteDrops | None = None,
    ) -> None:
        self._mover = mover
        self._staged = staged
        self._figures = figures
        self._ended: deque[int] = deque()
        self._nonfinite = NonfiniteRequests()
        self._drops = drops or NonfiniteDrops()

    def begin(self, run: BlockRun, written: Wait) -> None:
        """Queue a save, which starts when ``written`` returns."""
        self._mover.submit(_RunSave(self._staged, run, self._nonfinite, self._report), written)

    def take_ended(self) -> list[int]:
        """Return the tickets of the saves that ended since the last call."""
        return [self._ended.popleft() for _ in range(len(self._ended))]

    def _report(self, run: BlockRun, saved_blocks: int, nonfinite_blocks: int) -> None:
        if nonfinite_blocks:
            self._drops.add(nonfinite_blocks)
            self._figures.add(nonfinite_blocks=nonfinite_blocks)
        self._figures.add(
            saves=1,
            saved_blocks=saved_blocks,
            saved_bytes=saved_blocks * self._staged.caches[run.group].block_bytes,
            dropped_blocks=len(run.names) - saved_blocks,
        )
        self._ended.append(run.ticket)
