"""The blocks that an engine announces to routers, kept true by asking the agent.

An agent's own events need a subscription to each member, and have no TLS. Asking needs neither,
and also notices a restart, a drain and a delete. Only an answer withdraws a block, never silence.
"""

from __future__ import annotations

import logging
import threading
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping, Sequence
from itertools import compress, filterfalse, groupby, islice
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from kvlane.limits import MAX_ANNOUNCED_BLOCKS

_CHECKED_AT_ONCE = 1000
_CHECK_EVERY_S = 0.1

_logger = logging.getLogger(__name__)

AreStored = Callable[[Sequence[bytes]], NDArray[np.bool_] | None]
"""Asks the agent for blocks by name; None if it does not answer."""


class Notice(NamedTuple):
    """An engine's events for one block."""

    stored: Any
    removed: Any


class Offer(NamedTuple):
    """Blocks that may be stored, each parent before its children."""

    names: Sequence[bytes]
    stored: Callable[[slice], Sequence[Any]]
    """Returns the events for adjacent blocks. The inventory's thread calls it."""
    removed: Sequence[Any]
    """The event for each block's removal, which is kept while the block is announced."""

    @classmethod
    def of(cls, notices: Mapping[bytes, Notice]) -> Offer:
        """Return the offer of an engine that has an event for each block."""
        stored = [each.stored for each in notices.values()]
        return cls(list(notices), stored.__getitem__, [each.removed for each in notices.values()])


class _Piece(NamedTuple):
    """As much of an offer as one check takes."""

    offer: Offer
    first: int
    names: Sequence[bytes]


class Inventory:
    """Announces each offered block once, if the agent has it, and its removal once. Thread-safe."""

    def __init__(self, are_stored: AreStored) -> None:
        self._are_stored = are_stored
        self._news = threading.Condition()
        self._offered: deque[_Piece] = deque()
        self._offered_blocks = 0
        self._announced: OrderedDict[bytes, Any] = OrderedDict()
        """The event for each block's removal. The block that was checked longest ago is first."""
        self._events: list[Any] = []
        self._clearings = 0
        self._is_answered = True
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="kvlane-inventory", daemon=True)
        self._thread.start()

    @property
    def is_busy(self) -> bool:
        """Whether events are waiting, or will be soon."""
        return bool((self._offered and self._is_answered) or self._events)

    def offer(self, offer: Offer) -> None:
        """Queue blocks for their check. A silent agent's queue takes no more than its limit."""
        with self._news:
            if self._offered_blocks >= MAX_ANNOUNCED_BLOCKS:
                return
            self._offered_blocks += len(offer.names)
            for first in range(0, len(offer.names), _CHECKED_AT_ONCE):
                names = offer.names[first : first + _CHECKED_AT_ONCE]
                self._offered.append(_Piece(offer, first, names))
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
            self._offered_blocks = 0
            self._announced.clear()
            self._clearings += 1

    def close(self) -> None:
        """Stop the thread."""
        with self._news:
            self._is_closed = True
            self._news.notify()
        self._thread.join()

    def _run(self) -> None:
        while not self._is_closed:
            try:
                self._is_answered = self._check()
            except Exception:
                _logger.exception("kvlane: announced blocks were not checked")
                self._is_answered = False
            with self._news:
                self._news.wait_for(self._is_due, _CHECK_EVERY_S)

    def _is_due(self) -> bool:
        return self._is_closed or (bool(self._offered) and self._is_answered)

    def _check(self) -> bool:
        """Ask for the first offers and some announced blocks; return whether the agent answered."""
        with self._news:
            clearings = self._clearings
            pieces = self._first_pieces()
            offered = (name for piece in pieces for name in piece.names)
            new = list(filterfalse(self._announced.__contains__, offered))
            # Offers must not keep the announced blocks from their turn.
            old = list(islice(self._announced, len(new) or _CHECKED_AT_ONCE))
        found = self._are_stored(new + old) if new or old else np.zeros(0, np.bool_)
        if found is None:
            return False
        with self._news:
            if clearings == self._clearings:
                self._withdraw(old, found[len(new) :].tolist())
                self._announce(pieces, set(compress(new, found.tolist())))
        return True

    def _first_pieces(self) -> list[_Piece]:
        pieces = []
        blocks = 0
        for piece in self._offered:
            pieces.append(piece)
            blocks += len(piece.names)
            if blocks >= _CHECKED_AT_ONCE:
                break
        return pieces

    def _withdraw(self, names: list[bytes], found: list[bool]) -> None:
        for name, is_stored in zip(names, found, strict=True):
            if is_stored:
                self._announced.move_to_end(name)
            else:
                self._events.append(self._announced.pop(name))

    def _announce(self, pieces: list[_Piece], stored: set[bytes]) -> None:
        for piece in pieces:
            try:
                self._announce_runs(piece, stored)
            finally:  # only now, so that ``is_busy`` holds until the events are there
                self._offered_blocks -= len(self._offered.popleft().names)
            stored.difference_update(piece.names)
        while len(self._announced) > MAX_ANNOUNCED_BLOCKS:
            self._events.append(self._announced.popitem(last=False)[1])

    def _announce_runs(self, piece: _Piece, stored: set[bytes]) -> None:
        run = slice(piece.first)
        for is_stored, adjacent in groupby(piece.names, stored.__contains__):
            names = list(adjacent)
            run = slice(run.stop, run.stop + len(names))
            if is_stored:
                self._events += piece.offer.stored(run)
                self._announced.update(zip(names, piece.offer.removed[run], strict=True))
