"""A decode engine's wait for the blocks that a prefill engine is still saving.

vLLM sends the prefill engine's answer before the saves have ended. The answer names the tokens
that are being saved, and the proxy passes that on with the request.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Executor, Future

from host_driver.integrations.vllm.protocol.groups import FULL, CacheGroups
from host_driver.integrations.vllm.scheduler.lookup import Names, StoredParts

_SAMPLES = 16
"""About so many blocks of each group show the progress, since each rank saves in order."""
_LAST_BLOCKS = 64
"""These include the last block of each rank that takes turns."""


def watched_names(
    groups: CacheGroups, names: Names, tokens: int, handed_tokens: int
) -> list[list[bytes]]:
    """Choose in each group the last blocks of a hit, and evenly spaced ones before them."""
    watched = []
    for at, group in enumerate(groups.each):
        # A shorter hit than the handed one may end where no window or state is saved.
        is_promised = group.kind == FULL or tokens == handed_tokens
        needed = names(at, group.needed(tokens)) if is_promised else []
        spaced = needed[: -_LAST_BLOCKS : max(len(needed) // _SAMPLES, 1)]
        watched.append(spaced + needed[-_LAST_BLOCKS:])
    return watched


class Handover:
    """Asks for the watched blocks until all are stored, or none has come for ``deadline_s``."""

    def __init__(
        self,
        parts: Sequence[StoredParts],
        watched: list[list[bytes]],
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
            if stored == sum(map(len, self._watched)):
                return True
            if stored > self._stored:
                self._stored, self._progress_s = stored, self._clock_s()
            self._pending = self._ask()
        return not self._parts[0].is_up or self._clock_s() - self._progress_s > self._deadline_s

    def _ask(self) -> Future[int]:
        pairs = zip(self._parts, self._watched, strict=True)
        return self._thread.submit(sum, (int(parts.exist(names).sum()) for parts, names in pairs))
