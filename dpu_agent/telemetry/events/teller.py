"""Turn changes of the agent's blocks into the batches that ``publisher`` sends."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

from dpu_agent.cache.presence import Changes, PresentBlocks
from dpu_agent.telemetry.events.event_log import EventLog, Numbered
from dpu_agent.tenants.sources import Sources
from kvlane.events.hashes import HASH_FORMS
from kvlane.events.wire import cleared_event, encode_batch, removed_event, stored_event

_SLACK_BYTES = 1 << 20
"""Extra room in the log, so that an agent with few blocks still keeps some batches."""


class EventTeller:
    """Makes new batches and replays. Use it from one thread."""

    def __init__(
        self,
        blocks: PresentBlocks,
        sources: Sources,
        *,
        medium: str,
        most_batches: int,
        wall_clock: Callable[[], float],
        hashes: str = "bytes",
    ) -> None:
        """``wall_clock()`` is in seconds since 1970, ``hashes`` one of ``HASH_FORMS``."""
        self._blocks, self._sources, self._medium = blocks, sources, medium
        self._form = HASH_FORMS[hashes]
        self._bytes_a_key = len(self._form.mark) + self._form.key_bytes
        self._wall_clock = wall_clock
        self._log = EventLog(int(wall_clock() * 1_000_000), most_batches)
        self._is_first = True

    def news(self) -> Iterator[Numbered]:
        """Yield the changes since the last call. The very first batch clears all earlier blocks."""
        if self._is_first:
            self._is_first = False
            yield self._number([cleared_event()])
        for changes in self._blocks.changes():
            events = self._events_of(changes)
            if events:
                yield self._number(events)

    def sign_of_life(self) -> Numbered:
        """Return an empty batch, whose number shows subscribers whether they missed one."""
        return self._number([])

    def everything(self) -> Numbered:
        """Return a batch that replaces all earlier ones."""
        return self._number([cleared_event(), *self._events_of(self._blocks.everything())])

    def farewell(self) -> Numbered:
        """Return the last batch, which clears all blocks."""
        return self._number([cleared_event()])

    def since(self, wanted: int) -> Iterator[Numbered]:
        """Return the batches from number ``wanted`` on, or one snapshot."""
        return self._log.since(wanted, self._snapshot)

    def _snapshot(self) -> bytes:
        events = [cleared_event(), *self._events_of(self._blocks.everything())]
        return encode_batch(self._wall_clock(), events)

    def _number(self, events: list[dict[str, Any]]) -> Numbered:
        batch = encode_batch(self._wall_clock(), events)
        return self._log.append(batch, self._bytes_a_key * len(self._blocks) + _SLACK_BYTES), batch

    def _events_of(self, changes: Changes) -> list[dict[str, Any]]:
        """Removals first, and one event for the blocks of each namespace."""
        events = []
        if len(changes.removed):
            events.append(removed_event(changes.removed.view(np.uint8), self._medium, self._form))
        for source in np.unique(changes.sources).tolist():
            keys = changes.stored[changes.sources == source].view(np.uint8)
            namespace = self._sources.namespace_of(source)
            name, tokens = (namespace.name, namespace.block_tokens) if namespace else ("", 0)
            events.append(stored_event(keys, self._medium, name, tokens, self._form))
        return events
