"""The lookups and transfers of the secondary tier. Threads do all of them; no call waits.

Each block is a row of vLLM's CPU cache, which the agent reads and writes in place.
"""

from __future__ import annotations

import gc
import os
import threading
import time
from collections import deque
from collections.abc import Iterable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import compress

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.inventory import Inventory, Notice
from host_driver.integrations.vllm.copier import CopyThread
from kvlane.keys import adopted_key

_CALL_BYTES = 64 << 20
"""A longer job takes several calls, each with its own timeout."""
_EPOCH_BYTES = 16


@dataclass(slots=True)
class TierJob:
    """Rows to load or to store, and the outcome."""

    job_id: int
    names: list[bytes]
    row_ids: list[int]
    is_load: bool
    due: float = 0.0
    moved: list[bytes] = field(default_factory=list)
    """The names of the rows that have arrived."""
    seconds: float = 0.0


@dataclass(frozen=True, slots=True)
class _Question:
    """One step's lookups, for all requests."""

    due: float
    names: list[bytes] = field(default_factory=list)
    found: Future[set[bytes]] = field(default_factory=Future)


class TierJobs:
    """One thread calls at a time. Lookups, loads and stores do not wait for each other."""

    def __init__(
        self,
        link: AgentLink,
        root: bytes,
        rows: NDArray[np.uint8],
        deadline_s: float,
        *,
        announces: bool = False,
    ) -> None:
        """No lookup and no part of a job starts later than ``deadline_s`` after it was queued."""
        self._link, self._root, self._rows, self._deadline_s = link, root, rows, deadline_s
        link.register(rows)
        self._epoch = b""
        self._asked: dict[str, dict[bytes, _Question | bool]] = {}
        """The lookups of each request. A failed load or a store overrides the answer."""
        self._question: _Question | None = None
        self._asking = ThreadPoolExecutor(1, thread_name_prefix="kvlane-exist")
        self._threads = [CopyThread(f"kvlane-{name}", self._move) for name in ("save", "load")]
        self._ended: deque[TierJob] = deque()
        self._idle = threading.Condition()
        self._running = 0
        self.inventory = Inventory(self._are_stored) if announces else None
        """Its events are pairs: whether a block was removed, and its name."""

    def lookup(self, request_id: str, name: bytes) -> bool | None:
        """Return whether the agent has a block, or None until ``ask`` has brought the answer."""
        known = self._asked.setdefault(request_id, {})
        if (question := known.get(name)) is None:
            self._question = self._question or _Question(time.monotonic() + self._deadline_s)
            self._question.names.append(name)
            known[name] = self._question
            return None
        if isinstance(question, bool):
            return question
        if question.found.done():
            return name in question.found.result()
        return None if time.monotonic() < question.due else False

    def ask(self) -> None:
        """Send the new lookups."""
        if self._question is not None:
            self._asking.submit(self._answer, self._question)
            self._question = None

    def forget(self, request_id: str) -> None:
        """Drop the answers for a request that has ended."""
        self._asked.pop(request_id, None)

    def submit(self, job: TierJob) -> None:
        """Queue a job. Its rows must stay untouched until ``take_ended`` returns it."""
        job.due = time.monotonic() + self._deadline_s
        with self._idle:
            self._running += 1
        self._threads[job.is_load].put(job)

    def take_ended(self) -> list[TierJob]:
        """Return the jobs that have ended since the last call."""
        ended = [self._ended.popleft() for _ in range(len(self._ended))]
        for job in ended:
            # Never promise a lost block again, or vLLM would try to load it for ever.
            moved = set(job.moved)
            for known in self._asked.values():
                known.update({name: name in moved for name in job.names if name in known})
            if self.inventory:
                self.inventory.offer({n: Notice((False, n), (True, n)) for n in job.moved})
        return ended

    def wait_for_jobs(self) -> None:
        """Return when no job touches a row."""
        with self._idle:
            self._idle.wait_for(lambda: not self._running)

    def forget_all(self) -> None:
        """Hide all stored blocks by changing the keys, because the weights may have changed."""
        self._epoch, self._question = os.urandom(_EPOCH_BYTES), None
        self._asked.clear()
        if self.inventory:
            self.inventory.clear()

    def close(self) -> None:
        """End the jobs and the connection, and release the rows, so that vLLM can unmap them."""
        if not len(self._rows):
            return
        self._asking.shutdown(cancel_futures=True)
        for each in (*self._threads, self.inventory):
            if each is not None:
                each.close()
        self._link.close()
        self._rows = np.empty((0, 1), np.uint8)
        # The errors of a lost session refer to rows, through the link and through cycles.
        del self._link
        gc.collect()

    def _keys(self, names: Iterable[bytes]) -> list[bytes]:
        return [adopted_key(self._root, name + self._epoch) for name in names]

    def _are_stored(self, names: Sequence[bytes]) -> NDArray[np.bool_]:
        return self._link.check(self._keys(names))

    def _answer(self, question: _Question) -> None:
        found: set[bytes] = set()
        try:
            if time.monotonic() < question.due:
                keys = self._keys(question.names)
                found = set(compress(question.names, self._link.call(lambda d: d.exist(keys), ())))
        finally:
            question.found.set_result(found)

    def _move(self, job: TierJob) -> None:
        begun, at_once = time.monotonic(), max(_CALL_BYTES // self._rows.shape[1], 1)
        move = self._retrieve if job.is_load else self._link.store
        try:
            for start in range(0, len(job.names), at_once):
                if time.monotonic() > job.due:
                    break
                part = slice(start, start + at_once)
                rows = [self._rows[row_id] for row_id in job.row_ids[part]]
                job.moved += compress(job.names[part], move(self._keys(job.names[part]), rows))
        finally:
            job.seconds = time.monotonic() - begun
            self._ended.append(job)
            with self._idle:
                self._running -= 1
                self._idle.notify_all()

    def _retrieve(self, keys: Sequence[bytes], rows: list[NDArray[np.uint8]]) -> Iterable[bool]:
        return self._link.call(lambda dpu: dpu.retrieve(keys, rows).ok, ())
