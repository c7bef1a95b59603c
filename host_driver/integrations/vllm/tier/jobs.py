"""The transfers of the secondary tier. The mover does all of them; no call waits.

Each block is a row of vLLM's CPU cache, which the agent reads and writes in place.
"""

from __future__ import annotations

import gc
import threading
import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import compress

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.inventory import Inventory, Notice, Offer
from host_driver.integrations.key_batches import keys_by_root
from host_driver.integrations.mover.in_place import InPlaceJob
from host_driver.integrations.mover.threads import Mover
from host_driver.integrations.nonfinite import (
    FloatLayout,
    FloatTest,
    NonfiniteDrops,
    NonfiniteRequests,
)
from host_driver.integrations.sent_transfer import SaveTerms
from host_driver.integrations.vllm.keys.epoch import private_epoch
from host_driver.integrations.vllm.tier.lookups import TierLookups
from kvlane.capsule import KeyArray

_GROUP_BYTES = 4
"""vLLM ends the name of a row with the number of its group."""
_UNKNOWN = FloatLayout()


@dataclass(slots=True)
class TierJob:
    """Rows to load or to store, and the outcome."""

    job_id: int
    names: list[bytes]
    row_ids: list[int]
    is_load: bool
    generation: int | None = None
    request_id: str = ""
    moved: list[bytes] = field(default_factory=list)
    """The names of the rows that have arrived."""
    seconds: float = 0.0
    ended_s: float = 0.0
    """The monotonic time of its end."""


class TierJobs:
    """One thread calls at a time. Lookups, loads and stores do not wait for each other."""

    def __init__(
        self,
        link: AgentLink,
        root: bytes,
        rows: NDArray[np.uint8],
        *,
        announces: bool = False,
        floats: Mapping[int, FloatLayout] | None = None,
    ) -> None:
        """``floats`` describes the rows of each group."""
        self._floats = {at.to_bytes(_GROUP_BYTES, "big"): its for at, its in (floats or {}).items()}
        self._nonfinite = NonfiniteRequests()
        self.nonfinite_drops = NonfiniteDrops(link.report_nonfinite)
        self._link, self._root, self._rows = link, root, rows
        link.register(rows)
        self.epoch = b""
        self.lookups = TierLookups(self._look_up, self._check)
        self._mover = Mover([link])
        self._ended: deque[TierJob] = deque()
        self._idle = threading.Condition()
        self._running = 0
        self.inventory = Inventory(self._are_stored) if announces else None
        """Its events are pairs: whether a block was removed, and its name."""

    def submit(self, job: TierJob) -> None:
        """Queue a job. Its rows must stay untouched until ``take_ended`` returns it."""
        with self._idle:
            self._running += 1
        # The first connection loads the kernel that makes keys, which the scheduler must not.
        count = len(job.names) if self._link.has_connected else 0
        keys = self._keys(job.names[:count])
        rows = [self._rows[row_id] for row_id in job.row_ids[:count]]
        test = None if job.is_load else self._test_of(job)
        moving = InPlaceJob(keys, rows, partial(self._report, job), is_load=job.is_load, test=test)
        moving.terms = SaveTerms(job.generation)
        self._mover.submit(moving)

    def take_ended(self) -> list[TierJob]:
        """Return the jobs that have ended since the last call."""
        ended = [self._ended.popleft() for _ in range(len(self._ended))]
        for job in ended:
            if job.is_load and len(job.moved) < len(job.names):
                self.lookups.note_lost(set(job.names).difference(job.moved))
            if self.inventory:
                self.inventory.offer(
                    Offer.of({n: Notice((False, n), (True, n)) for n in job.moved})
                )
        return ended

    def wait_for_jobs(self) -> None:
        """Return when no job touches a row."""
        with self._idle:
            self._idle.wait_for(lambda: not self._running)

    def forget_all(self, epoch: bytes | None = None) -> None:
        """Forget all answers and announced blocks, and use the keys of an epoch or random ones."""
        self.epoch = private_epoch() if epoch is None else epoch
        self.lookups.forget_all()
        if self.inventory:
            self.inventory.clear()

    def close(self) -> None:
        """End the jobs and the connection, and release the rows, so that vLLM can unmap them."""
        if not len(self._rows):
            return
        self.lookups.close()
        for each in (self._mover, self.inventory):
            if each is not None:
                each.close()
        self._link.close()
        self._rows = np.empty((0, 1), np.uint8)
        # The traceback of an unexpected error may refer to rows, through a cycle.
        del self._link, self._mover, self.nonfinite_drops
        gc.collect()

    def _test_of(self, job: TierJob) -> FloatTest:
        floats = [self._floats.get(name[-_GROUP_BYTES:], _UNKNOWN) for name in job.names]
        return FloatTest(floats, request_id=job.request_id, requests=self._nonfinite)

    def _keys(self, names: Iterable[bytes]) -> KeyArray:
        keys: KeyArray = keys_by_root([self._root], [name + self.epoch for name in names])[0]
        return keys

    def _are_stored(self, names: Sequence[bytes]) -> NDArray[np.bool_] | None:
        return self._link.probe(self._keys(names))

    def _check(self, names: Sequence[bytes]) -> Iterable[bool]:
        return self._link.check(self._keys(names))

    def _look_up(self, names: Sequence[bytes]) -> Iterable[bool]:
        return self._link.call(lambda dpu: dpu.exist(self._keys(names)), ())

    def _report(self, job: TierJob, moved: InPlaceJob) -> None:
        job.moved = list(compress(job.names, moved.ok))
        job.seconds = moved.seconds
        self.nonfinite_drops.add(moved.nonfinite_blocks)
        job.ended_s = time.monotonic()
        self._ended.append(job)
        with self._idle:
            self._running -= 1
            self._idle.notify_all()
