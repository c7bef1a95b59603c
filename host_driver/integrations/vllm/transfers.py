"""Loads and saves of whole blocks, each in a background thread.

vLLM hangs if a load never ends, and runs out of blocks if a save never does. So each reports its
end, whatever happens.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from itertools import groupby

from host_driver.integrations.vllm.copier import Copier, CopyThread
from host_driver.integrations.vllm.plan import BlockRun


class Loader:
    """Loads blocks, and reports each request's end and missing blocks once."""

    def __init__(self, copier: Copier) -> None:
        self._copier = copier
        self._lock = threading.Lock()
        self._ended: dict[str, bool] = {}
        self._missing: set[int] = set()
        self._worker = CopyThread("kvlane-load", self._load)

    def begin(self, runs: Iterable[BlockRun], ready: Callable[[], None]) -> None:
        """Queue loads, which start when ``ready`` returns."""
        due = self._copier.clock_s() + self._copier.deadline_s
        for _, of_request in groupby(runs, lambda run: run.request_id):
            self._worker.put((list(of_request), ready, due))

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

    def _load(self, job: tuple[list[BlockRun], Callable[[], None], float]) -> None:
        runs, ready, due = job
        block_ids = [block_id for run in runs for block_id in run.block_ids]
        begun, loaded, nbytes = self._copier.clock_s(), 0, 0
        try:
            ready()
            begun = self._copier.clock_s()
            for run in runs:
                loaded += (count := self._fetch(run, due))
                nbytes += count * self._copier.caches[run.group].block_bytes
                if count < len(run.names):
                    break
        finally:
            self._copier.count_loads(1, loaded, len(block_ids) - loaded, nbytes, begun)
            # One lock for both, so that an ended request's missing blocks are always known.
            with self._lock:
                self._missing.update(block_ids[loaded:])
                self._ended[runs[0].request_id] = loaded == len(block_ids)

    def _fetch(self, run: BlockRun, due: float) -> int:
        """Load blocks up to the first miss, and return their count."""
        copier, loaded = self._copier, 0
        for part, rows in copier.parts(run):
            if copier.clock_s() >= due:
                break
            there = copier.retrieve(run.names[part], rows)
            copier.caches[run.group].scatter(rows[:there], run.block_ids[part][:there])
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

    def begin(self, run: BlockRun, written: Callable[[], None]) -> None:
        """Queue a save, which starts when ``written`` returns."""
        self._worker.put((run, written, self._copier.clock_s() + self._copier.deadline_s))

    def take_ended(self) -> list[int]:
        """Return the tickets of the saves that ended since the last call."""
        with self._lock:
            ended, self._ended = self._ended, []
        return ended

    def close(self) -> None:
        """Wait until every queued save has finished or timed out."""
        self._worker.close()

    def _save(self, job: tuple[BlockRun, Callable[[], None], float]) -> None:
        run, written, due = job
        copier, cache, stored = self._copier, self._copier.caches[run.group], 0
        try:
            written()
            for part, rows in copier.parts(run):
                if not copier.link.is_up or copier.clock_s() > due:
                    break
                cache.gather(run.block_ids[part], rows)
                stored += copier.store(run.names[part], rows, run.positions[part])
        finally:
            copier.figures.add(
                saves=1,
                saved_blocks=stored,
                saved_bytes=stored * cache.block_bytes,
                dropped_blocks=len(run.names) - stored,
            )
            with self._lock:
                self._ended.append(run.ticket)
