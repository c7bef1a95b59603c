"""The limits on the offers that all drains, repairs and shares of a member have in flight.

Invariants:
- The window allows ``_LEAST_OFFERS`` to ``MOST_OFFERS`` offers. After it has shrunk, more than it
  allows may be in flight, but never more than ``MOST_OFFERS``.
- Each offer in flight has the turn of a taker of its own.
- Only an offer that goes by itself may exceed the limit on bytes. Without offers, no bytes count.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager

from dpu_agent.cluster.protocol.limits import FETCH_BYTES
from dpu_agent.cluster.transport.edge import Edge

MOST_OFFERS = 16
_FIRST_OFFERS, _LEAST_OFFERS = 4, 2
_MEMORY_PART = 4
"""The offered blocks are pinned in memory, of which hosts keep all but this part."""
_LAG_S = 0.5


class OfferWindow:
    """Each taker gets one offer at a time, and all offers share ``handover_bytes_per_s``.

    Fetches that share a slow disk or link would all miss ``call_timeout_ms`` together. So each
    answer within half of that time allows one offer more, and each later one halves their number.
    """

    def __init__(self, edge: Edge, memory_bytes: int) -> None:
        self._edge, self._most_bytes = edge, memory_bytes // _MEMORY_PART
        self.offer_bytes = min(FETCH_BYTES, self._most_bytes // _FIRST_OFFERS)
        """The most bytes for one offer. A longer block goes by itself."""
        self._allowed, self._offers, self._bytes = _FIRST_OFFERS, 0, 0
        self._busy: set[int] = set()
        self._slow: set[int] = set()
        self._queue, self._changed = asyncio.Lock(), asyncio.Event()
        self._rest: asyncio.Task[None] | None = None

    def _assert_invariants(self) -> None:
        assert _LEAST_OFFERS <= self._allowed <= MOST_OFFERS
        assert 0 <= self._offers <= MOST_OFFERS
        assert self._offers <= len(self._busy)
        assert self._offers == 1 or self._bytes <= self._most_bytes
        assert self._offers or not self._bytes

    def is_busy(self, boot: int) -> bool:
        """Return whether some sender has a taker's turn."""
        return boot in self._busy

    def is_slow(self, boot: int) -> bool:
        """Return whether a taker's latest offer has gone without an answer for ``_LAG_S``."""
        return boot in self._slow

    def lags(self, boot: int) -> bool:
        """Return whether a taker is busy and slow, so that another should stand in if one can."""
        return self.is_busy(boot) and self.is_slow(boot)

    async def await_taker(self, boot: int) -> None:
        """Wait until a busy taker is free or lags; if it lags already, until anything changes."""
        await self._changed.wait()
        while self.is_busy(boot) and not self.lags(boot):
            await self._changed.wait()

    @contextmanager
    def turn(self, boot: int) -> Iterator[None]:
        """Have a free taker alone."""
        self._busy.add(boot)
        try:
            yield
        finally:
            self._busy.remove(boot)
            self._tell()

    @asynccontextmanager
    async def sending(self, boot: int, nbytes: int) -> AsyncIterator[asyncio.Task[None]]:
        """Wait for the rate and for room; gives the rest that the offer made inside costs."""
        edge = self._edge
        async with self._queue:
            if self._rest is not None and not self._rest.done():
                await asyncio.wait([self._rest])
            while self._offers and not self._has_room(nbytes):
                await self._changed.wait()
            self._rest = rest = edge.spawn(self._pay(nbytes))
        self._offers, self._bytes, began_s = self._offers + 1, self._bytes + nbytes, edge.now_s()
        lag = asyncio.get_running_loop().call_later(_LAG_S, self._note_lag, boot)
        try:
            self._assert_invariants()
            yield rest
        finally:
            lag.cancel()
            self._offers, self._bytes = self._offers - 1, self._bytes - nbytes
            self._note_answer(boot, edge.now_s() - began_s)
            self._assert_invariants()

    def _has_room(self, nbytes: int) -> bool:
        return self._offers < self._allowed and self._bytes + nbytes <= self._most_bytes

    async def _pay(self, nbytes: int) -> None:
        async with self._edge.paced(nbytes):
            pass

    def _note_lag(self, boot: int) -> None:
        self._slow = {boot, *filter(self._edge.node.roster.by_boot.__contains__, self._slow)}
        self._tell()

    def _note_answer(self, boot: int, took_s: float) -> None:
        if took_s < _LAG_S:
            self._slow.discard(boot)
        if took_s > self._edge.call_timeout_s / 2:
            self._allowed = max(_LEAST_OFFERS, self._allowed // 2)
        elif self._offers + 1 >= self._allowed:  # only a full window shows that its size is borne
            self._allowed = min(MOST_OFFERS, self._allowed + 1)
        self._tell()

    def _tell(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()
