"""The wait of a feature for the writers that have reserved its keys. Lanes have their own."""

from __future__ import annotations

import asyncio

from dpu_agent.cache.store import BlockStore
from kvlane.capsule import KeyArray
from kvlane.limits import MAX_PATIENCE_MS

_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.001, 0.02


class WriterPatience:
    """One call's time for other writers, which begins with its first wait."""

    def __init__(self, store: BlockStore) -> None:
        self._store = store
        self._until_s: float | None = None

    async def await_writers(self, keys: KeyArray) -> bool:
        """Wait until these keys' writers have published or failed; False once the time is over."""
        now_s, pause_s = asyncio.get_running_loop().time, _FIRST_PAUSE_S
        if self._until_s is None:
            self._until_s = now_s() + MAX_PATIENCE_MS / 1000
        while now_s() < self._until_s:
            if not len(keys := keys[self._store.being_written(keys)]):
                return True
            await asyncio.sleep(pause_s)  # a lane tells nobody of a block that it gives up
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
        return False
