"""``Mover`` runs loads and saves in the background, in the order that ``order`` decides.

An engine hangs if a load never ends, and runs out of memory if a save never does. So every job
ends, whatever happens, but never while a transfer may touch its blocks.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import numpy as np

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.mover.jobs import SLOTS_PER_LINK, Batch, Job, Wait
from host_driver.integrations.mover.order import Entry, Line, LoadLine, SaveLine, Turn
from host_driver.results import StoreResult
from kvlane.capsule import KeyStatus
from kvlane.limits import MAX_SAVE_BACKLOG_BYTES

SAVE_DEADLINES = 3
"""No request waits for a save, so it may stall for so many of the link's deadlines."""
_OK = KeyStatus.OK.value
_EXISTS = KeyStatus.EXISTS.value
_NO_SPACE = KeyStatus.NO_SPACE.value

_logger = logging.getLogger(__name__)


@dataclass(slots=True)
class _Flight:
    """A batch that has been sent."""

    link: AgentLink
    batch: Batch
    sent_s: float
    result: Callable[[], Any]


class Mover:
    """Has a thread for each direction, so that no load waits for a save. Any thread may call."""

    def __init__(
        self,
        links: Sequence[AgentLink],
        clock_s: Callable[[], float] = time.monotonic,
        most_loads: int = 0,
    ) -> None:
        """All ``links`` lead to one agent. A fast one gets up to ``most_loads`` batches at once."""
        self._most_loads = most_loads
        self._links = links
        self._clock_s = clock_s
        self._slots = SLOTS_PER_LINK * len(links)
        self._is_closed = False
        self._start()

    def _start(self) -> None:
        """Begin with empty lines and new threads, of which a forked child inherits none."""
        self._pid = os.getpid()
        deadline_s = self._links[0].deadline_ms / 1e3
        self._loads = LoadLine(self._slots, deadline_s, self._most_loads)
        self._saves = SaveLine(
            self._slots, SAVE_DEADLINES * deadline_s, self._loads, MAX_SAVE_BACKLOG_BYTES
        )
        self._lock = threading.Lock()
        names = {self._loads: "kvlane-load", self._saves: "kvlane-save"}
        self._news = {line: threading.Condition(self._lock) for line in names}
        self._gates = {line: ThreadPoolExecutor(1, f"{name}-gate") for line, name in names.items()}
        """Jobs wait here for the device, where they hold up none that is running."""
        self._threads = [
            threading.Thread(target=self._run, args=(line,), name=name, daemon=True)
            for line, name in names.items()
        ]
        for thread in self._threads:
            thread.start()

    def submit(self, job: Job, ready: Wait | None = None) -> None:
        """Queue a job, once ``ready`` has returned. A dropped job may end within this call."""
        if self._pid != os.getpid():
            self._start()
        line = self._loads if job.is_load else self._saves
        if ready is not None:
            try:
                self._gates[line].submit(self._submit_when, job, ready)
            except RuntimeError:  # the mover or the interpreter has shut down
                _end(job)
            return
        with self._lock:
            if not self._is_closed and line.add(job, self._clock_s()):
                self._news[line].notify()
                return
        _end(job)

    def cancel(self, load: Job) -> None:
        """End a load after the batches in flight, also if it still waits for the device."""
        with self._lock:
            load.is_cancelled = True
            self._loads.cancel(load)

    def close(self) -> None:
        """Return when all jobs have ended. The links stay open."""
        for gate in self._gates.values():
            gate.shutdown()
        with self._lock:
            self._is_closed = True
            for news in self._news.values():
                news.notify()
        for thread in self._threads:
            thread.join()

    def _submit_when(self, job: Job, ready: Wait) -> None:
        try:
            ready()
        except Exception:
            _fail(job)
            _end(job)
        else:
            self.submit(job)

    def _run(self, line: Line) -> None:
        flights: deque[tuple[Turn, _Flight | None]] = deque()
        links = deque(self._links)
        while True:
            with self._lock:
                while (turn := line.take()) is None and not flights:
                    if self._is_closed and not line.jobs:
                        return
                    self._news[line].wait()
            if turn is None:
                self._finish(line, *flights.popleft())
                continue
            begun_s = self._clock_s()
            flights.append((turn, self._begin(turn, links)))
            turn.entry.job.seconds += self._clock_s() - begun_s

    def _begin(self, turn: Turn, links: deque[AgentLink]) -> _Flight | None:
        """Send a turn's batch over the next link that is up, or cut its job."""
        job = turn.entry.job
        if turn.batch is None:
            return None
        try:
            for _ in self._links:
                links.rotate()
                if links[0].is_up:
                    if batch := job.open(turn.batch, turn.slot):
                        return self._send(links[0], job, batch)
                    break
            else:
                links[0].figures.skipped += 1
        except Exception:
            _fail(job)
        turn.entry.is_cut = True
        return None

    def _send(self, link: AgentLink, job: Job, batch: Batch) -> _Flight:
        sent_s = self._clock_s()
        result: Callable[[], Any]
        if job.is_load:
            result = link.send_retrieve(batch.keys, batch.blocks, batch.offset)
        else:
            result = link.send_store(batch.keys, batch.blocks, batch.positions, job.terms)
        return _Flight(link, batch, sent_s, result)

    def _finish(self, line: Line, turn: Turn, flight: _Flight | None) -> None:
        job = turn.entry.job
        begun_s = self._clock_s()
        stalled_s: float | None = 0.0
        try:
            try:
                if flight is not None:
                    stalled_s = self._settle(turn, flight, begun_s)
            finally:
                if turn.is_last:
                    job.drain()
        except Exception:
            _fail(job)
            turn.entry.is_cut = True
        ended_s = self._clock_s()
        job.seconds += ended_s - begun_s
        with self._lock:
            if job.is_load and flight is not None and not turn.entry.is_cut:
                self._loads.note_duration(turn, ended_s - flight.sent_s)
            line.finish(turn, stalled_s)
            if self._saves.jobs and self._saves.is_due:
                self._news[self._saves].notify()
        if turn.is_last:
            _end(job)
        else:
            job.note_progress()

    def _settle(self, turn: Turn, flight: _Flight, begun_s: float) -> float | None:
        """Wait for a batch; return the time that this took, or None if a block has moved."""
        assert turn.batch is not None
        job = turn.entry.job
        result = flight.result() if job.is_load else self._stored(turn.entry, flight)
        statuses = result.statuses.tobytes()
        stalled_s = None if _OK in statuses or _EXISTS in statuses else self._clock_s() - begun_s
        if job.has_failed or not job.settle(turn.batch, turn.slot, result):
            turn.entry.is_cut = True
        return stalled_s

    def _stored(self, entry: Entry, flight: _Flight) -> StoreResult:
        """Wait for a STORE, and repeat it while the agent's lack of room may still pass."""
        result: StoreResult = flight.result()
        while _NO_SPACE in result.statuses.tobytes():
            now_s = self._clock_s()
            if now_s - flight.sent_s < flight.link.patience_ms / 1e3:
                break  # the agent has refused the block without a wait
            with self._lock:
                if not self._saves.note_no_room(entry, now_s):
                    break
            flight = self._send(flight.link, entry.job, flight.batch)
            result = StoreResult(np.where(result.ok, result.statuses, flight.result().statuses))
        return result


def _fail(job: Job) -> None:
    _logger.exception("kvlane: blocks were not moved")
    job.has_failed = True


def _end(job: Job) -> None:
    try:
        job.end()
    except Exception:
        _logger.exception("kvlane: a transfer has failed at its end")
