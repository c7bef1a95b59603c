"""The results of tasks, which LMCache polls for."""

from __future__ import annotations

import os
from collections.abc import Mapping


class Results[R]:
    """Unfetched results by task number. Single dict operations are atomic, so there is no lock."""

    def __init__(self) -> None:
        self.event_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        """Becomes readable when there are new results."""
        self._results: dict[int, R] = {}

    def add(self, results: Mapping[int, R]) -> None:
        """Add results and signal the descriptor."""
        self._results.update(results)
        self.tell()

    def tell(self) -> None:
        """Signal the descriptor, unless it is closed."""
        if self.event_fd >= 0:
            os.eventfd_write(self.event_fd, 1)

    def fetch(self, number: int) -> R | None:
        """Return a task's result once, or None while it runs."""
        return self._results.pop(number, None)

    def fetch_all(self) -> dict[int, R]:
        """Return and forget all results."""
        fetched = {}
        while self._results:
            number, result = self._results.popitem()
            fetched[number] = result
        return fetched

    def close(self) -> None:
        """Close the descriptor only once, because its number may be reused."""
        descriptor, self.event_fd = self.event_fd, -1
        if descriptor >= 0:
            os.close(descriptor)
