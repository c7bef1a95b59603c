"""The blocks that an engine announces to routers, kept true by asking the agent.

An agent's own events need a subscription to each member, and have no TLS. Asking needs neither,
and also notices a restart, a drain and a delete.
"""

from __future__ import annotations

import logging
import threading
from collections import OrderedDict
from collections.abc import Callable, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvlane.limits import MAX_ANNOUNCED_BLOCKS

_CHECKED_AT_ONCE = 1000
_CHECK_EVERY_S = 0.1

_logger = logging.getLogger(__name__)


class Notice(NamedTuple):
    """An engine's events for one block. Only ``removed`` is kept while the block is announced."""

    stored: Any
    removed: Any


class Inventory:
    """Announces each offered block once, if the agent has it, and its removal once. Thread-safe."""

    def __init__(self, are_stored: Callable[[Sequence[bytes]], NDArray[np.bool_]]) -> None:
        """``are_stored`` asks the agent for blocks by name, and finds none while it is away."""
        self._are_stored = are_stored
        self._news = threading.Condition()
        self._offered: dict[bytes, Notice] = {}
        self._announced: OrderedDict[bytes, Any] = OrderedDict()
        """The event for each block's removal. The block that was checked longest ago is first."""
        self._events: list[Any] = []
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="kvlane-inventory", daemon=True)
        self._thread.start()

    @property
    def is_busy(self) -> bool:
        """Whether events are waiting, or will be soon."""
        return bool(self._offered or self._events)

    def has(self, name: bytes) -> bool:
        """Whether a block is offered or announced, so that it needs no notice."""
        return name in self._offered or name in self._announced

    def offer(self, notices: Mapping[bytes, Notice]) -> None:
        """Offer blocks by name, each parent before its children."""
        with self._news:
            self._offered.update({name: n for name, n in notices.items() if not self.has(name)})
            self._news.notify()

    def take_events(self) -> list[Any]:
        """Return the events since the last call."""
        with self._news:
            events, self._events = self._events, []
        return events

    def clear(self, *, withdraws: bool = True) -> None:
        """Forget all blocks, and with ``withdraws`` announce their removal."""
        with self._news:
            self._events = [*self._events, *self._announced.values()] if withdraws else []
            self._offered.clear()
            self._announced.clear()

    def close(self) -> None:
        """Stop the thread."""
        with self._news:
            self._is_closed = True
            self._news.notify()
        self._thread.join()

    def _run(self) -> None:
        while True:
            with self._news:
                self._news.wait_for(lambda: self._offered or self._is_closed, _CHECK_EVERY_S)
                if self._is_closed:
                    return
                names = list(islice(self._offered, _CHECKED_AT_ONCE))
                # Offers must not keep the announced blocks from their turn.
                names += islice(self._announced, len(names) or _CHECKED_AT_ONCE)
            if names:
                self._settle(names, self._ask(names))

    def _ask(self, names: list[bytes]) -> list[bool]:
        try:
            return list(self._are_stored(names).tolist())
        except Exception:
            _logger.exception("kvlane: announced blocks were not checked")
            return [False] * len(names)

    def _settle(self, names: list[bytes], found: list[bool]) -> None:
        with self._news:
            for name, is_stored in zip(names, found, strict=True):
                if is_stored and (notice := self._offered.get(name)):
                    self._announced[name] = notice.removed
                    self._events.append(notice.stored)
                elif is_stored and name in self._announced:
                    self._announced.move_to_end(name)
                elif name in self._announced:
                    self._events.append(self._announced.pop(name))
                self._offered.pop(name, None)
            while len(self._announced) > MAX_ANNOUNCED_BLOCKS:
                self._events.append(self._announced.popitem(last=False)[1])
