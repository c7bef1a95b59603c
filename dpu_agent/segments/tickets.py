"""A ticket collects the results of one call's items, and completes after the last item."""

from __future__ import annotations

import itertools
import os
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence

from dpu_agent.segments.locations import NOWHERE
from dpu_agent.segments.requests import Completion, ItemStatus
from kvlane.errors import CapacityError, ConfigError, DeadlineError


class Ticket:
    """The items of one call. Use it under the log's lock. The log's own tickets have number 0."""

    def __init__(self, number: int, count: int, told: Callable[[Completion], None]) -> None:
        self.number = number
        self.statuses = [ItemStatus.OK] * count
        self.locations = [NOWHERE] * count
        self.lengths = [0] * count
        self._open = count
        self._told = told

    def finish(
        self, index: int, status: ItemStatus, location: int = NOWHERE, length: int = 0
    ) -> None:
        """Record the result of one item."""
        self.statuses[index] = status
        self.locations[index], self.lengths[index] = location, length
        self._close(1)

    def finish_all(
        self,
        indices: Sequence[int],
        status: ItemStatus,
        locations: Sequence[int] = (),
        lengths: Sequence[int] = (),
    ) -> None:
        """Record one result for several items. Only a range of them has locations and lengths."""
        if isinstance(indices, range):
            rows = slice(indices.start, indices.stop)
            self.statuses[rows] = [status] * len(indices)
            self.locations[rows] = locations or self.locations[rows]
            self.lengths[rows] = lengths or self.lengths[rows]
        else:
            for index in indices:
                self.statuses[index] = status
        self._close(len(indices))

    def _close(self, count: int) -> None:
        self._open -= count
        if self._open == 0:
            self._told(self.completion())

    def completion(self) -> Completion:
        """Return the results of all items."""
        return Completion(
            self.number, tuple(self.statuses), tuple(self.locations), tuple(self.lengths)
        )


class TicketDesk:
    """Issues tickets, and keeps their completions until the caller polls or waits."""

    def __init__(self, lock: threading.Condition, max_waiting: int) -> None:
        self._lock = lock
        self._max_waiting = max_waiting
        self._numbers = itertools.count(1)
        self._waiting = 0
        self._open: set[int] = set()
        self._done: deque[Completion] = deque()
        self._eventfd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)

    def open(self, count: int) -> Ticket:
        """Issue a ticket for ``count`` items. Raise ``CapacityError`` beyond ``max_waiting``."""
        if self._waiting + count > self._max_waiting:
            raise CapacityError(
                f"{self._waiting} items are under way and {count} more would pass max_waiting "
                f"({self._max_waiting}); poll for completions first"
            )
        number = next(self._numbers)
        self._waiting += count
        self._open.add(number)
        ticket = Ticket(number, count, self._complete)
        if not count:
            self._complete(ticket.completion())
        return ticket

    @property
    def idle(self) -> bool:
        """Whether all tickets of callers have completed."""
        return not self._open

    def poll(self) -> list[Completion]:
        """Take all completions."""
        try:
            os.eventfd_read(self._eventfd)
        except BlockingIOError:
            return []
        done = list(self._done)
        self._done.clear()
        return done

    def wait(self, number: int, timeout_s: float) -> Completion:
        """Wait for one ticket and take its completion. The caller must hold the lock."""
        deadline = time.monotonic() + timeout_s
        while True:
            for completion in self._done:
                if completion.ticket == number:
                    self._done.remove(completion)
                    return completion
            if number not in self._open:
                raise ConfigError(f"ticket {number} is unknown or its completion was taken already")
            left = deadline - time.monotonic()
            if left <= 0:
                raise DeadlineError(f"ticket {number} has not ended within {timeout_s} s")
            self._lock.wait(left)

    def fileno(self) -> int:
        """Return an eventfd that is readable while there are completions."""
        return self._eventfd

    def close(self) -> None:
        """Close the eventfd."""
        fd, self._eventfd = self._eventfd, -1
        if fd >= 0:
            os.close(fd)

    def _complete(self, completion: Completion) -> None:
        self._waiting -= len(completion.statuses)
        self._open.discard(completion.ticket)
        self._done.append(completion)
        if self._eventfd >= 0:
            os.eventfd_write(self._eventfd, 1)
        self._lock.notify_all()
