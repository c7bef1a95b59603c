"""The tier thread, which runs the mover for all lanes.

It sleeps until I/O completes, a lane wakes it or a timer expires. It never blocks a lane: results
go to the lane's inbox.
"""

from __future__ import annotations

import logging
import os
import selectors
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from dpu_agent.tiers.requests import Answer, Release, Request, TierStack, no_pins
from kvlane.base.seams import Clock
from kvlane.capsule import KeyArray

_log = logging.getLogger(__name__)


class TierWork(ABC):
    """The work of the movers, in turns. Any thread may call the public methods."""

    def __init__(self, tiers: TierStack, clock: Clock) -> None:
        self._tiers = tiers
        self._mover = tiers.mover
        self._clock = clock
        self._inbox: deque[Callable[[], None]] = deque()

    @abstractmethod
    def start(self) -> None:
        """Begin to take turns."""

    @abstractmethod
    def stop(self) -> None:
        """Take no more turns; open requests stay unanswered."""

    @abstractmethod
    def press(self) -> None:
        """Ask for a turn, to check for work such as a shortage of room."""

    def submit[T](self, request: Request[T], answer: Answer[T]) -> None:
        """Begin a request in the next turn. Any thread may call the answer's ``Release``."""

        def pass_on(result: T, release: Release) -> None:
            answer(result, no_pins if release is no_pins else partial(self.call, release))

        self.call(lambda: request.begin(self._tiers, pass_on, self._clock()))

    def notice(self, chain: KeyArray) -> None:
        """Report a MATCH's chain for prefetching."""
        self.call(lambda: self._mover.notice(chain, self._clock()))

    def call(self, function: Callable[[], None]) -> None:
        """Run a function in the next turn."""
        self._inbox.append(function)
        self.press()

    def _take_turn(self) -> None:
        while self._inbox:
            self._inbox.popleft()()
        self._mover.step(self._clock())

    def _next_turn_in_ns(self) -> int | None:
        return self._mover.next_step_in_ns(self._clock())


class TierThread(TierWork):
    """Takes the turns in a thread of its own."""

    def __init__(
        self,
        tiers: TierStack,
        media: Sequence[int],
        clock: Clock,
        on_death: Callable[[BaseException], None],
    ) -> None:
        """``media`` are descriptors that signal completions. A failure calls ``on_death``."""
        super().__init__(tiers, clock)
        self._on_death = on_death
        self._wake_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        tiers.room.wake_by(self._wake_fd)
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._wake_fd, selectors.EVENT_READ)
        for medium in media:
            self._selector.register(medium, selectors.EVENT_READ)
        self._open = True
        self._thread = threading.Thread(target=self._run, name="kvlane-tiers", daemon=True)

    def start(self) -> None:
        """Start the thread."""
        self._thread.start()

    def stop(self) -> None:
        """Stop the thread."""
        self.call(self._end)
        self._thread.join()
        self._selector.close()
        self._tiers.room.wake_by(-1)
        os.close(self._wake_fd)

    def press(self) -> None:
        """Wake the thread."""
        os.eventfd_write(self._wake_fd, 1)

    def _end(self) -> None:
        self._open = False

    def _run(self) -> None:
        try:
            while self._open:
                wait_ns = self._next_turn_in_ns()
                self._selector.select(None if wait_ns is None else wait_ns / 1e9)
                with suppress(BlockingIOError):
                    os.eventfd_read(self._wake_fd)
                self._take_turn()
        except BaseException as error:
            _log.critical("the thread that moves blocks between tiers has died", exc_info=True)
            self._on_death(error)
