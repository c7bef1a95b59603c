"""Number batches of KV events, and keep recent ones for replays. No input or output."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator

Numbered = tuple[int, bytes]
"""A batch with its number."""


class EventLog:
    """Keeps the latest batches while they are smaller than a snapshot, which can replace them."""

    def __init__(self, first: int, most_batches: int) -> None:
        """``first`` is the first batch's number, and must exceed all numbers of earlier starts."""
        self._next = first
        self._most_batches = most_batches
        self._batches: deque[bytes] = deque()
        self._bytes = 0

    def append(self, batch: bytes, snapshot_bytes: int) -> int:
        """Keep a batch, trim the log to ``snapshot_bytes``, and return the batch's number."""
        self._batches.append(batch)
        self._bytes += len(batch)
        while len(self._batches) > self._most_batches or self._bytes > snapshot_bytes:
            self._bytes -= len(self._batches.popleft())
        self._next += 1
        return self._next - 1

    def since(self, wanted: int, snapshot: Callable[[], bytes]) -> Iterator[Numbered]:
        """Yield the batches from ``wanted`` on. If the log lacks them, yield ``snapshot()`` under
        the number of the latest batch."""
        oldest = self._next - len(self._batches)
        if oldest <= wanted <= self._next:
            missed = list(self._batches)[wanted - oldest :]
            yield from enumerate(missed, start=wanted)
        else:
            yield self._next - 1, snapshot()
