"""Finds, stores, loads and deletes LMCache's objects in an agent. Failures become misses."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import asdict, dataclass, replace
from functools import partial

import numpy as np
from numpy.typing import NDArray

from host_driver.config import MIN_STAGING_BYTES
from host_driver.integrations.agent_link import AgentLink, LinkCall
from host_driver.integrations.lmcache.movement import Movement, TransferLinks, lengths_of
from host_driver.integrations.lmcache.settings import AdapterSettings
from host_driver.integrations.naming import of_tenant
from host_driver.operations.buffers import Blocks
from host_driver.results import RetrieveResult, StoreResult
from host_driver.sync import Begun, SyncDpu
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.limits import KEY_BYTES

_WARM_UPS = 8
"""Dummy lookups at the start, because a process's first calls are several times slower."""

_logger = logging.getLogger(__name__)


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

    Lookups have their own connection, so they never wait for transfers. Transfers have several,
    because only one lane of the agent serves each connection.
    """

    def __init__(self, settings: AdapterSettings) -> None:
        self.figures = ObjectFigures()
        self._settings = settings
        self._asking = self._connect(MIN_STAGING_BYTES)
        self._transfers = TransferLinks(
            [self._connect(settings.driver.staging_bytes) for _ in range(settings.connections)]
        )
        self._links = [self._asking, *self._transfers.links]
        self._told_too_long = False
        for _ in range(_WARM_UPS):
            self.find(np.zeros((1, KEY_BYTES), np.uint8)).result()

    def register(self, memory: NDArray[np.uint8]) -> None:
        """Let objects in ``memory`` move without a copy."""
        for link in self._transfers.links:
            link.register(memory)

    def rouse(self) -> None:
        """Wake the agent ahead of a lookup."""
        self._asking.rouse()

    def find(self, keys: KeyArray) -> LinkCall[NDArray[np.bool_] | None]:
        """Start checking which keys are stored. The result is None without an agent."""
        return self._asking.begin(lambda dpu: dpu.begin_exist(keys))

    def count_lookup(self, looked_up: int, found: int) -> None:
        """Count a lookup's keys and hits."""
        self.figures.looked_up += looked_up
        self.figures.found += found

    def missing(self, keys: KeyArray) -> NDArray[np.bool_]:
        """Mark the keys that the agent confirms to be absent."""
        found = self._asking.call(lambda dpu: dpu.exist(keys), None)
        return np.zeros(len(keys), np.bool_) if found is None else ~found

    def begin_store(self, keys: KeyArray, blocks: Blocks) -> Callable[[], NDArray[np.uint8]]:
        """Start a store. Call the result soon; it waits and returns each key's ``KeyStatus``."""

        def begin(share: slice, dpu: SyncDpu) -> Begun[StoreResult]:
            return dpu.begin_store(keys[share], blocks[share])

        return partial(self._finish_store, Movement(self._transfers, blocks, begin), blocks)

    def _finish_store(self, stores: Movement[StoreResult], blocks: Blocks) -> NDArray[np.uint8]:
        statuses = np.full(len(blocks), KeyStatus.ABORTED, np.uint8)
        for share, result in stores.results():
            statuses[share] = result.statuses
        stored = int(np.count_nonzero(statuses == KeyStatus.OK))
        stored_before = int(np.count_nonzero(statuses == KeyStatus.EXISTS))
        self.figures.stored += stored
        self.figures.stored_before += stored_before
        self.figures.not_stored += len(statuses) - stored - stored_before
        if not self._told_too_long and (statuses == KeyStatus.BAD_LENGTH).any():
            self._told_too_long = True
            _logger.error(
                "kvlane: objects of %d bytes exceed the agent's limit; raise its block_bytes",
                lengths_of(blocks).max(),
            )
        return statuses

    def begin_load(self, keys: KeyArray, into: Blocks) -> Callable[[], NDArray[np.bool_]]:
        """Start a load. Call the result soon; it waits and marks the exactly filled buffers."""

        def begin(share: slice, dpu: SyncDpu) -> Begun[RetrieveResult]:
            return dpu.begin_retrieve(keys[share], into[share])

        self.figures.asked_for += len(keys)
        return partial(self._finish_load, Movement(self._transfers, into, begin), into)

    def _finish_load(self, loads: Movement[RetrieveResult], into: Blocks) -> NDArray[np.bool_]:
        loaded = np.zeros(len(into), np.bool_)
        lengths = lengths_of(into)
        for share, result in loads.results():
            loaded[share] = result.ok & (result.lengths == lengths[share])
        self.figures.loaded += int(np.count_nonzero(loaded))
        return loaded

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
        }

    def close(self) -> None:
        """End all connections. Running transfers fail and touch no memory afterwards."""
        for link in self._links:
            link.close()

    def _connect(self, staging_bytes: int) -> AgentLink:
        settings = self._settings
        return AgentLink(
            settings.target,
            of_tenant(settings.tenant, settings.namespace),
            salt=settings.salt.encode(),
            config=replace(settings.driver, staging_bytes=staging_bytes),
            deadline_ms=settings.deadline_ms,
        )
