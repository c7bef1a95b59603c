"""Loads and saves of whole blocks, each in a background thread.

vLLM hangs if a load never ends, so every load reports its end and its missing blocks. Saving a
reused block would store wrong bytes, so a save stops reading as soon as vLLM reclaims its blocks.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.vllm.copier import Copier, CopyThread
from host_driver.integrations.vllm.plan import BlockRun


class Loader:
    """Loads blocks, and reports each request's end and missing blocks once."""

    def __init__(self, copier: Copier) -> None:
        self._copier = copier
        self._lock = threading.Lock()
        self._ended: set[str] = set()
        self._missing: set[int] = set()
        self._worker = CopyThread("kvlane-load", self._load)

    def begin(self, runs: Iterable[BlockRun], ready: Callable[[], None]) -> None:
        """Queue loads, which start when ``ready`` returns."""
        due = self._copier.clock_s() + self._copier.deadline_s
        for run in runs:
            self._worker.put((run, ready, due))

    def wait_for_layer(self, name: str) -> None:
        """Nothing to wait for: a request is computed when all its layers are there."""

    def take_ended(self) -> set[str]:
        """Return the requests whose loads ended since the last call."""
        with self._lock:
            ended, self._ended = self._ended, set()
        return ended

    def take_missing(self) -> set[int]:
        """Return the blocks that failed to load since the last call."""
        with self._lock:
            missing, self._missing = self._missing, set()
        return missing

    def close(self) -> None:
        """Wait for the queued loads."""
        self._worker.close()

    def _load(self, job: tuple[BlockRun, Callable[[], None], float]) -> None:
        run, ready, due = job
        loaded = 0
        try:
            ready()
            loaded = self._fetch(run, due)
        finally:
            # One lock for both, so that an ended request's missing blocks are always known.
            with self._lock:
                self._missing.update(run.block_ids[loaded:])
                self._ended.add(run.request_id)

    def _fetch(self, run: BlockRun, due: float) -> int:
        """Load blocks up to the first miss, and return their count."""
        copier, begun, loaded = self._copier, self._copier.clock_s(), 0
        keys = copier.keys(run.names)
        while loaded < len(keys) and copier.clock_s() < due:
            part = keys[loaded : loaded + len(copier.staging)]
            rows = copier.staging[: len(part)]
            there = copier.retrieve(part, rows)
            copier.cache.scatter(rows[:there], run.block_ids[loaded : loaded + there])
            loaded += there
            if there < len(rows):
                break
        copier.count_loads(1, loaded, len(keys) - loaded, begun)
        return loaded


@dataclass(slots=True, eq=False)
class _Save:
    run: BlockRun
    written: Callable[[], None]
    due: float
    given_up: bool = False


class Saver:
    """Stores blocks, which vLLM may reclaim at any time."""

    def __init__(self, copier: Copier) -> None:
        self._copier = copier
        self._reading = threading.Lock()
        """Held while a block is copied out of the cache, so the engine waits for one at most."""
        self._unread: dict[str, list[_Save]] = {}
        self._waiting: set[str] = set()
        self._worker = CopyThread("kvlane-save", self._save)

    def begin(self, run: BlockRun, written: Callable[[], None]) -> None:
        """Queue a save, which starts when ``written`` returns."""
        if not self._copier.link.is_up:
            return
        save = _Save(run, written, self._copier.clock_s() + self._copier.deadline_s)
        with self._reading:
            self._unread.setdefault(run.request_id, []).append(save)
        self._worker.put(save)

    def give_up(self, request_ids: Iterable[str]) -> None:
        """Stop reading the blocks of these requests before returning."""
        with self._reading:
            for request_id in request_ids:
                for save in self._unread.pop(request_id, []):
                    save.given_up = True

    def take_read(self, finished: Iterable[str], to_come: Collection[str] = ()) -> set[str]:
        """Return each finished request once, when its blocks have been read. Requests in
        ``to_come`` are held back, because their saves have not started yet."""
        self._waiting.update(finished)
        if not self._waiting:
            return set()
        with self._reading:
            read = self._waiting.difference(self._unread, to_come)
            self._waiting -= read
        return read

    def close(self) -> None:
        """Wait until every queued save has finished or timed out."""
        self._worker.close()

    def _save(self, save: _Save) -> None:
        stored = 0
        try:
            save.written()
            stored = self._store(save)
        finally:
            self._forget(save)
            self._copier.figures.add(
                saves=1,
                saved_blocks=stored,
                saved_bytes=stored * self._copier.cache.block_bytes,
                dropped_blocks=len(save.run.names) - stored,
            )

    def _store(self, save: _Save) -> int:
        copier, run, stored = self._copier, save.run, 0
        keys = copier.keys(run.names)
        for start in range(0, len(keys), len(copier.staging)):
            part = slice(start, start + len(copier.staging))
            rows = copier.staging[: len(keys[part])]
            if not copier.link.is_up or copier.clock_s() > save.due:
                break
            if not self._read(save, run.block_ids[part], rows):
                break
            if part.stop >= len(keys):
                self._forget(save)
            stored += copier.store(keys[part], rows)
        return stored

    def _read(self, save: _Save, block_ids: Sequence[int], rows: NDArray[np.uint8]) -> bool:
        """Copy blocks out of the cache; False if they have been taken back meanwhile."""
        for index, block_id in enumerate(block_ids):
            with self._reading:
                if save.given_up:
                    return False
                self._copier.cache.gather([block_id], rows[index : index + 1])
        return True

    def _forget(self, save: _Save) -> None:
        """Record that this save no longer needs vLLM's blocks."""
        with self._reading:
            saves = self._unread.get(save.run.request_id, [])
            if save in saves:
                saves.remove(save)
                if not saves:
                    del self._unread[save.run.request_id]
