"""A decode engine's wait for the blocks that a prefill engine is still saving.

vLLM sends the prefill engine's answer before the saves have ended. The answer names the tokens
that are being saved, and the proxy passes that on with the request.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Executor, Future

from host_driver.integrations.vllm.groups import CacheGroups
from host_driver.integrations.vllm.lookup import Names, StoredParts

_SAMPLES = 16
"""About so many blocks of each group are watched. Saves go in order, so they show the progress."""


def watched_names(groups: CacheGroups, names: Names, tokens: int) -> list[bytes]:
    """Choose evenly spaced blocks of a hit, with the last one of each group."""
    watched = []
    for at, group in enumerate(groups.each):
        needed = group.needed(tokens)
        for position in needed[:: -max(len(needed) // _SAMPLES, 1)]:
            watched += names(at, range(position, position + 1))
    return watched


class Handover:
    """Asks for the watched blocks until all are stored, or none has come for ``deadline_s``."""

    def __init__(
        self,
        parts: StoredParts,
        watched: list[bytes],
        thread: Executor,
        deadline_s: float,
        clock_s: Callable[[], float],
    ) -> None:
        self._parts, self._watched, self._thread = parts, watched, thread
        self._deadline_s, self._clock_s = deadline_s, clock_s
        self._stored = 0
        self._progress_s = clock_s()
        self._pending = self._ask()

    def has_ended(self) -> bool:
        """Whether the wait is over. It never blocks."""
        if self._pending.done():
            if self._pending.exception() is not None:
                return True
            stored = self._pending.result()
            if stored == len(self._watched):
                return True
            if stored > self._stored:
                self._stored, self._progress_s = stored, self._clock_s()
            self._pending = self._ask()
        return not self._parts.is_up or self._clock_s() - self._progress_s > self._deadline_s

    def _ask(self) -> Future[int]:
        return self._thread.submit(lambda: int(self._parts.exist(self._watched).sum()))
