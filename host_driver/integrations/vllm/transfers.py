"""Loads and saves of whole blocks, each in a background thread.

vLLM hangs if a load never ends, and runs out of blocks if a save never does. So each reports its
end, whatever happens, but never before the device has ended its copies: vLLM reuses the blocks.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Iterable, Iterator
from itertools import groupby, islice

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.vllm.copier import Copier, CopyThread
from host_driver.integrations.vllm.plan import BlockRun
from host_driver.integrations.vllm.staging import Wait


class Loader:
    """Loads blocks, and reports each request's end and missing blocks once."""

    def __init__(self, copier: Copier) -> None:
        self._copier = copier
        self._lock = threading.Lock()
        self._ended: dict[str, bool] = {}
        self._missing: set[int] = set()
        self._worker = CopyThread("kvlane-load", self._load)

    def begin(self, runs: Iterable[BlockRun], ready: Wait) -> None:
        """Queue loads, which start when ``ready`` returns."""
        queued_s = self._copier.deadline.stalled_s
        for _, of_request in groupby(runs, lambda run: run.request_id):
            self._worker.put((list(of_request), ready, queued_s))

    def wait_for_layer(self, name: str) -> None:
        """Nothing to wait for: a request is computed when all its layers are there."""

    def take_ended(self) -> dict[str, bool]:
        """Return the requests whose loads ended since the last call, and whether all arrived."""
        with self._lock:
            ended, self._ended = self._ended, {}
        return ended

    def take_missing(self) -> set[int]:
        """Return the blocks that failed to load since the last call."""
        with self._lock:
            missing, self._missing = self._missing, set()
        return missing

    def close(self) -> None:
        """Wait for the queued loads."""
        self._worker.close()

    def _load(self, job: tuple[list[BlockRun], Wait, float]) -> None:
        runs, ready, queued_s = job
        block_ids = [block_id for run in runs for block_id in run.block_ids]
        begun, loaded, nbytes = self._copier.clock_s(), 0, 0
        try:
            ready()
            begun = self._copier.clock_s()
            loaded, nbytes = self._fetch(runs, queued_s)
        finally:
            self._copier.count_loads(1, loaded, len(block_ids) - loaded, nbytes, begun)
            # One lock for both, so that an ended request's missing blocks are always known.
            with self._lock:
                self._missing.update(block_ids[loaded:])
                self._ended[runs[0].request_id] = loaded == len(block_ids)

    def _fetch(self, runs: list[BlockRun], queued_s: float) -> tuple[int, int]:
        """Load blocks up to the first miss, and return their count and their bytes."""
        loaded, nbytes = 0, 0
        try:
            for run in runs:
                count = self._fetch_run(run, queued_s)
                loaded += count
                nbytes += count * self._copier.caches[run.group].block_bytes
                if count < len(run.names):
                    break
        finally:
            self._copier.staging.wait_for_all()
        return loaded, nbytes

    def _fetch_run(self, run: BlockRun, queued_s: float) -> int:
        """Retrieve each batch while the device copies the one before, and count the blocks."""
        copier, cache, loaded = self._copier, self._copier.caches[run.group], 0
        for part, rows in copier.staging.batches(len(run.names), cache.block_bytes):
            if copier.deadline.has_passed(queued_s):
                break
            there = copier.retrieve(run.group, run.names[part], rows)
            copier.staging.keep_for(cache.scatter(rows[:there], run.block_ids[part][:there]))
            loaded += there
            if there < len(rows):
                break
        return loaded


class Saver:
    """Stores blocks, which the scheduler holds until their save is reported."""

    def __init__(self, copier: Copier) -> None:
        self._copier = copier
        self._lock = threading.Lock()
        self._ended: list[int] = []
        self._worker = CopyThread("kvlane-save", self._save)

    def begin(self, run: BlockRun, written: Wait) -> None:
        """Queue a save, which starts when ``written`` returns."""
        self._worker.put((run, written, self._copier.deadline.stalled_s))

    def take_ended(self) -> list[int]:
        """Return the tickets of the saves that ended since the last call."""
        with self._lock:
            ended, self._ended = self._ended, []
        return ended

    def close(self) -> None:
        """Wait until every queued save has finished or timed out."""
        self._worker.close()

    def _save(self, job: tuple[BlockRun, Wait, float]) -> None:
        run, written, queued_s = job
        copier, stored = self._copier, 0
        try:
            written()
            try:
                for part, rows in self._gathered(run, queued_s):
                    stored += copier.store(run.group, run.names[part], rows, run.positions[part])
            finally:
                copier.staging.wait_for_all()
        finally:
            copier.figures.add(
                saves=1,
                saved_blocks=stored,
                saved_bytes=stored * copier.caches[run.group].block_bytes,
                dropped_blocks=len(run.names) - stored,
            )
            with self._lock:
                self._ended.append(run.ticket)

    def _gathered(
        self, run: BlockRun, queued_s: float
    ) -> Iterator[tuple[slice, NDArray[np.uint8]]]:
        """Yield each batch when it is in host memory, and the device is copying the next."""
        copier, cache, staging = self._copier, self._copier.caches[run.group], self._copier.staging
        batches = staging.batches(len(run.names), cache.block_bytes)
        copying: deque[tuple[slice, NDArray[np.uint8]]] = deque()
        while copier.link.is_up and not copier.deadline.has_passed(queued_s):
            for part, rows in islice(batches, staging.num_buffers - len(copying)):
                staging.keep_for(cache.gather(run.block_ids[part], rows))
                copying.append((part, rows))
            if not copying:
                return
            part, rows = copying.popleft()
            staging.wait_for(rows)
            yield part, rows
