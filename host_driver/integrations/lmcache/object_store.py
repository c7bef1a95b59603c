"""Finds, stores, loads and deletes LMCache's objects in an agent. Failures become misses."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict, dataclass, replace

import numpy as np
from numpy.typing import NDArray

from host_driver.config import MIN_STAGING_BYTES
from host_driver.integrations.agent_link import START_WAIT_S, AgentLink, LinkCall
from host_driver.integrations.generations import WholeCache
from host_driver.integrations.lmcache.settings import AdapterSettings
from host_driver.integrations.mover.in_place import InPlaceJob
from host_driver.integrations.mover.threads import Mover
from host_driver.integrations.naming import of_tenant
from host_driver.integrations.nonfinite import FloatTest, NonfiniteDrops
from host_driver.integrations.sent_transfer import SaveTerms
from host_driver.operations.buffers import Blocks, key_array
from kvlane.capsule import HEARTBEAT_KEY, KeyArray, KeyStatus
from kvlane.limits import KEY_BYTES

_WARM_UPS = 8
"""Dummy lookups at the start, because a process's first calls are several times slower."""


@dataclass(slots=True)
class ObjectFigures:
    """Counts of objects since the start. A found object may still fail to load."""

    looked_up: int = 0
    found: int = 0
    asked_for: int = 0
    loaded: int = 0
    stored: int = 0
    stored_before: int = 0
    not_stored: int = 0


class ObjectStore:
    """Thread-safe connections to one agent.

    Lookups have their own connection, so they never wait for transfers.
    """

    def __init__(self, settings: AdapterSettings) -> None:
        self.figures = ObjectFigures()
        self._settings = settings
        self._asking = self._connect(MIN_STAGING_BYTES, START_WAIT_S)
        wait_s = START_WAIT_S if self._asking.is_up else 0
        self._transfers = [
            self._connect(settings.driver.staging_bytes, wait_s)
            for _ in range(settings.connections)
        ]
        self._links = [self._asking, *self._transfers]
        self._cache = WholeCache([link.generations for link in self._links])
        self._mover = Mover(self._transfers)
        self._nonfinite = NonfiniteDrops(self._asking.report_nonfinite)
        for _ in range(_WARM_UPS):
            self.find(key_array([HEARTBEAT_KEY, bytes(KEY_BYTES)])).result()  # counts as no lookup

    def register(self, memory: NDArray[np.uint8]) -> None:
        """Let objects in ``memory`` move without a copy."""
        for link in self._transfers:
            link.register(memory)

    def generation(self) -> int:
        """Return the generation from before which no object may stay."""
        return self._cache.generation()

    def was_cleared(self) -> bool:
        """Return whether an agent has told of a clear, however long ago that was."""
        return any(link.generations.was_cleared for link in self._links)

    def report_refused(self, objects: int) -> None:
        """Tell the agent of objects that an engine without the plugin was not allowed to write."""
        self._asking.report_drops(refused_without_plugin=objects)

    def rouse(self) -> None:
        """Wake the agent ahead of a lookup."""
        self._asking.rouse()

    def find(self, keys: KeyArray) -> LinkCall[NDArray[np.bool_] | None]:
        """Start checking which keys are stored. The result is None without an agent."""
        return self._asking.begin(lambda dpu: dpu.begin_exist(keys))

    def touch(self, keys: KeyArray) -> None:
        """Have the agent count a use of the keys up to the first that it lacks."""
        self._asking.start_refresh(keys)

    def count_lookup(self, looked_up: int, found: int) -> None:
        """Count a lookup's keys and hits."""
        self.figures.looked_up += looked_up
        self.figures.found += found

    def missing(self, keys: KeyArray) -> NDArray[np.bool_]:
        """Mark the keys that the agent confirms to be absent. This counts as no lookup."""
        found = self._asking.probe(keys)
        return np.zeros(len(keys), np.bool_) if found is None else ~found

    def move(
        self,
        keys: KeyArray,
        blocks: Blocks,
        report: Callable[[InPlaceJob], None],
        *,
        is_load: bool,
        generation: int | None = None,
        test: FloatTest | None = None,
    ) -> None:
        """Start a load or a store, whose end any thread may ``report``."""

        def count_and_report(job: InPlaceJob) -> None:
            self._count(job)
            report(job)

        links = len(self._transfers)
        job = InPlaceJob(keys, blocks, count_and_report, is_load=is_load, links=links, test=test)
        job.terms = SaveTerms(generation)
        self._mover.submit(job)

    def _count(self, job: InPlaceJob) -> None:
        moved = int(np.count_nonzero(job.statuses == KeyStatus.OK))
        if job.is_load:
            self.figures.asked_for += len(job.statuses)
            self.figures.loaded += moved
            return
        stored_before = int(np.count_nonzero(job.statuses == KeyStatus.EXISTS))
        self._nonfinite.add(job.nonfinite_blocks)
        self.figures.stored += moved
        self.figures.stored_before += stored_before
        self.figures.not_stored += len(job.statuses) - moved - stored_before

    def delete(self, keys: KeyArray) -> NDArray[np.bool_]:
        """Delete objects, and mark the keys that are now absent."""
        statuses = self._asking.call(lambda dpu: dpu.delete(keys), None)
        if statuses is None:
            return np.zeros(len(keys), np.bool_)
        gone: NDArray[np.bool_] = np.isin(statuses, (KeyStatus.OK, KeyStatus.NOT_FOUND))
        return gone

    @property
    def is_up(self) -> bool:
        """Whether all links are connected."""
        return all(link.is_up for link in self._links)

    def status(self) -> dict[str, object]:
        """Return the target and the counters, for LMCache's status page."""
        return {
            "target": self._settings.target,
            "namespace": self._settings.namespace.name,
            "connections": sum(link.is_up for link in self._links),
            "calls_failed": sum(link.figures.failed for link in self._links),
            "calls_skipped": sum(link.figures.skipped for link in self._links),
            **asdict(self.figures),
            "nonfinite": self._nonfinite.blocks,
        }

    def close(self) -> None:
        """End all connections. Running transfers fail and touch no memory afterwards."""
        for link in self._links:
            link.close()
        self._mover.close()

    def _connect(self, staging_bytes: int, wait_s: float) -> AgentLink:
        settings = self._settings
        return AgentLink(
            settings.target,
            of_tenant(settings.tenant, settings.namespace),
            salt=settings.salt.encode(),
            config=replace(settings.driver, staging_bytes=staging_bytes),
            deadline_ms=settings.deadline_ms,
            wait_s=wait_s,
        )
