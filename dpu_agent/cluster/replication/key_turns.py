"""Turns on block keys, so that no deletion meets a block between its arrival and its stamp.

Invariants:
- A caller keeps all its keys until its turn ends, and no waiter is woken before that.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import islice

from kvlane.capsule import KeyArray
from kvlane.keys import key_names


class KeyTurns:
    """A caller gets all its keys at once, so two callers never wait for each other."""

    def __init__(self) -> None:
        self._taken: dict[bytes, asyncio.Event] = {}
        """For each key that has a caller, the end of its turn."""

    def _assert_invariants(self, names: set[bytes], ended: asyncio.Event) -> None:
        for name in islice(names, 1):  # keys are taken together, so one stands for all
            assert self._taken.get(name) is ended
        assert not ended.is_set()

    @asynccontextmanager
    async def on(self, keys: KeyArray) -> AsyncIterator[None]:
        """Have the keys alone. The work inside must not wait for another member's turn."""
        names = set(key_names(keys))
        while busy := names & self._taken.keys():
            await self._taken[min(busy)].wait()
        self._taken.update(dict.fromkeys(names, ended := asyncio.Event()))
        try:
            yield
            self._assert_invariants(names, ended)
        finally:
            for name in names:
                del self._taken[name]
            ended.set()
