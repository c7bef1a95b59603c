"""Names the weights of all workers that compute a token, wherever a model's experts sit.

The data-parallel ranks of a model with experts have a scheduler each, but every token passes the
experts of all. They count the events after which weights may have changed in the store that they
share. Each publishes its checksums before its next forward pass, which they all run together. So no
rank waits for another, and none needs a request or a reset of its own.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Iterable
from datetime import timedelta
from functools import cache, partial
from hashlib import blake2b
from typing import Any, NamedTuple

import torch

from host_driver.integrations.vllm.keys.epoch import private_epoch
from host_driver.integrations.vllm.keys.weights import WeightParts

_EVENTS = "kvlane/weights/events"
_NAME_BYTES = 16
_MOST_PASSES = 256
"""A rank that has published nothing in so many forward passes takes no part in them."""
_STORE_TIMEOUT = timedelta(seconds=10)

_logger = logging.getLogger(__name__)

Part = tuple[str, str]
"""The name of some weights, and their checksum."""


class _Report(NamedTuple):
    """The checksums that one data-parallel rank publishes."""

    events: int
    changes: int
    """How often it has seen its weights change."""
    placement: list[str]
    first: list[Part]
    parts: list[Part]


class ServerWeights:
    """The weights of a server with one scheduler. ``ask`` returns the parts of its workers."""

    def __init__(self, ask: Callable[[], list[WeightParts]], rank: int = 0) -> None:
        self._ask, self._rank = ask, rank
        self._first, _ = self._check()

    def checksums(self) -> list[bytes]:
        """Name the weights since the last call, the present ones last; nothing while unknown.

        The name of the start's weights is empty.
        """
        return [_name_of(self._check()[0], self._first)]

    def poll(self) -> None:
        """Learn of other ranks' events."""

    def guard(self) -> Callable[[], bool] | None:
        """Return a worker's test that no rank has had an event since the last poll."""
        return None

    def _check(self) -> tuple[list[Part], list[str]]:
        parts, workers = [], self._ask()
        for number, worker in enumerate(workers):
            # Without the experts that move, all data-parallel ranks have the same weights.
            place = f"{0 if worker.experts else self._rank} {number}"
            parts += [(place, worker.fixed), *worker.experts]
        return parts, [worker.placement for worker in workers]


class DataParallelWeights(ServerWeights):
    """The weights of all data-parallel ranks."""

    def __init__(
        self,
        ask: Callable[[], list[WeightParts]],
        rank: int,
        peers: Callable[[], tuple[Any, int]],
        on_doubt: Callable[[], None],
    ) -> None:
        """``peers`` returns their store and their number. ``on_doubt`` follows their events."""
        super().__init__(ask, rank)
        self._on_doubt = on_doubt
        self._peers, (self._store, _) = peers, peers()
        self._events = self._heard_changes = 0
        self._passes = 0
        """The forward passes since the reports were first missed, plus one."""
        self._own = _Report(0, 0, [], self._first, self._first)
        self._start: list[Part] = []
        """The parts of all ranks at the start, which a later change of their number keeps."""

    def note_event(self) -> None:
        """Tell all ranks that this one's weights may have changed."""
        self._peers()[0].add(_EVENTS, 1)

    def poll(self) -> None:
        """Learn of other ranks' events."""
        store, _ = self._peers()
        is_new = store is not self._store  # the ranks were scaled, or one has failed
        if is_new:
            self._store, self._own = store, self._own._replace(events=0)
        before, self._events = self._events, store.add(_EVENTS, int(is_new))
        if is_new or self._events != before:
            self._on_doubt()

    def publish(self) -> None:
        """Check this rank's weights after an event, before a forward pass can move experts."""
        self._passes += bool(self._passes)
        if self._own.events == self._events:
            return
        parts, placement = self._check()
        new_names = {name for name, _ in set(parts) - set(self._own.parts)}
        changes = self._own.changes + any(name in new_names for name, _ in self._own.parts)
        self._own = _Report(self._events, changes, placement, self._first, parts)
        self._store.set(_key_of(self._rank), json.dumps(self._own))

    def checksums(self) -> list[bytes]:
        """Join the ranks' reports, once all have published them."""
        checksums = self._joined() if self._events else [b""]
        if not checksums and self._passes > _MOST_PASSES:
            _logger.warning(
                "kvlane: a data-parallel rank does not report its weights, so this engine shares "
                "no blocks; restart the server, with kvlane on all ranks"
            )
            checksums = [private_epoch()]
        self._passes = 0 if checksums else self._passes or 1
        return checksums

    def guard(self) -> Callable[[], bool]:
        """Return a worker's test that no rank has had an event since the last poll."""
        return partial(_has_count, self._store.host, self._store.port, self._events)

    def _joined(self) -> list[bytes]:
        keys = [_key_of(rank) for rank in range(self._peers()[1])]
        if not self._store.check(keys):
            return []
        reports = [_Report(*json.loads(told)) for told in self._store.multi_get(keys)]
        if any(report.events != self._events for report in reports):
            return []
        if any(report.placement != reports[0].placement for report in reports):
            self.note_event()  # experts have moved between two checks, so both may have missed one
            return []
        self._start = self._start or [part for report in reports for part in report.first]
        name = _name_of((part for report in reports for part in report.parts), self._start)
        heard, self._heard_changes = self._heard_changes, sum(each.changes for each in reports)
        # Steps may have run with weights that were gone before all had reported.
        return [name] if heard == self._heard_changes else [private_epoch(), name]


def _name_of(parts: Iterable[Part], start: Iterable[Part]) -> bytes:
    """Hash the parts as a set, so that neither an expert's place nor its copies count."""
    present = set(map(tuple, parts))
    if present == set(map(tuple, start)):
        return b""
    return blake2b(json.dumps(sorted(present)).encode(), digest_size=_NAME_BYTES).digest()


def _key_of(rank: int) -> str:
    return f"kvlane/weights/{rank}"


def _has_count(host: str, port: int, events: int) -> bool:
    try:
        return bool(_store_at(host, port).add(_EVENTS, 0) == events)
    except RuntimeError as error:
        _logger.warning("kvlane: a save is dropped, because vLLM's store is away (%s)", error)
        return False


@cache
def _store_at(host: str, port: int) -> Any:
    return torch.distributed.TCPStore(host, port, timeout=_STORE_TIMEOUT, wait_for_workers=False)
