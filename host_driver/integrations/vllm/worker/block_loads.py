"""Loads of whole blocks, for which a request waits outside the steps."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable
from itertools import chain, groupby

from host_driver.integrations.mover.jobs import Batch, Job, Wait
from host_driver.integrations.mover.threads import Mover
from host_driver.integrations.vllm.protocol.figures import Figures
from host_driver.integrations.vllm.protocol.plan import BlockRun
from host_driver.integrations.vllm.worker.staged_cache import Buffer, StagedCache
from host_driver.results import RetrieveResult
from kvlane.capsule import KeyArray, KeyStatus

_OK = bytes([KeyStatus.OK])


class _RequestLoad(Job):
    """Loads one request's blocks up to the first miss."""

    is_load = True

    def __init__(
        self,
        staged: StagedCache,
        runs: list[BlockRun],
        figures: Figures,
        report: Callable[[_RequestLoad], None],
    ) -> None:
        self.runs = runs
        self._staged = staged
        self._figures = figures
        self._report = report
        self._spans = [
            (run, span)
            for run in runs
            for span in staged.spans(
                run.group, len(run.names), staged.caches[run.group].block_bytes
            )
        ]
        self.batches = len(self._spans)
        self._run_keys: KeyArray
        self._buffers: dict[int, Buffer] = {}
        self._has_gap = False
        self.loaded_blocks = 0
        self._uncounted_bytes = 0
        self._counted_s = 0.0

    def open(self, batch: int, slot: int) -> Batch:
        staged = self._staged
        run, span = self._spans[batch]
        if span.start == 0:
            self._run_keys = staged.keys(run.group, run.names)
        parts = len(staged.roots[run.group])
        keys = self._run_keys[span.start * parts : span.stop * parts]
        part_bytes = staged.caches[run.group].block_bytes // parts
        self._buffers[slot] = buffer = staged.take()
        return Batch(keys, buffer.rows(len(keys), part_bytes))

    def settle(self, batch: int, slot: int, result: RetrieveResult) -> bool:
        staged, buffer = self._staged, self._buffers.pop(slot)
        self._has_gap |= buffer.is_spoiled
        if self._has_gap:
            return False
        run, span = self._spans[batch]
        cache = staged.caches[run.group]
        from_gap = result.statuses.tobytes().lstrip(_OK)
        count = (len(result.statuses) - len(from_gap)) // len(staged.roots[run.group])
        rows = buffer.rows(count, cache.block_bytes)
        buffer.copy = cache.scatter(rows, run.block_ids[span.start : span.start + count])
        self.loaded_blocks += count
        self._uncounted_bytes += rows.nbytes
        self._has_gap = bool(from_gap)
        return not from_gap

    def note_progress(self) -> None:
        # The scheduler learns the link's rate and backlog from these, while a long load runs.
        seconds = self.seconds - self._counted_s
        self._figures.add(loaded_bytes=self._uncounted_bytes, load_seconds=seconds)
        self._uncounted_bytes, self._counted_s = 0, self.seconds

    def drain(self) -> None:
        self._staged.wait_for_all()

    def end(self) -> None:
        if self.has_failed:
            self.loaded_blocks = 0
            self._uncounted_bytes = 0
        self.note_progress()
        self._report(self)


class Loader:
    """Reports each request's end and missing blocks once, when the device has ended its copies."""

    def __init__(self, mover: Mover, staged: StagedCache, figures: Figures) -> None:
        self._mover = mover
        self._staged = staged
        self._figures = figures
        self._lock = threading.Lock()
        self._loads: dict[str, _RequestLoad] = {}
        self._ended: dict[str, bool] = {}
        self._missing: set[int] = set()

    def begin(self, runs: Iterable[BlockRun], ready: Wait | None) -> None:
        """Queue loads, which start when ``ready`` returns, or at once without it."""
        for request_id, of_request in groupby(runs, lambda run: run.request_id):
            load = _RequestLoad(self._staged, list(of_request), self._figures, self._report)
            self._loads[request_id] = load
            self._mover.submit(load, ready)

    def cancel(self, request_id: str) -> None:
        """Stop a request's load. Its end is reported as usual."""
        if load := self._loads.get(request_id):
            self._mover.cancel(load)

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

    def _report(self, load: _RequestLoad) -> None:
        missing = list(chain.from_iterable(run.block_ids for run in load.runs))
        del missing[: load.loaded_blocks]
        # One lock for both, so that an ended request's missing blocks are always known.
        with self._lock:
            self._figures.add(
                loads=1,
                loaded_blocks=load.loaded_blocks,
                missing_blocks=0 if load.is_cancelled else len(missing),
            )
            self._missing.update(missing)
            self._loads.pop(load.runs[0].request_id, None)
            self._ended[load.runs[0].request_id] = not missing
