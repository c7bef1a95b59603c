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
from typing import Protocol

import numpy as np

from dpu_agent.cache._store_kernels import Statuses
from dpu_agent.data.tiering.awaited import NONE_REFUSED, NONE_REMOVED, AwaitedBlocks
from dpu_agent.tiers.lower_tier import Mask, soonest
from dpu_agent.tiers.movers.promotion import Wish
from dpu_agent.tiers.movers.stacked_mover import Mover
from dpu_agent.tiers.slot_queue import SlotQueue, WaitEnd
from kvlane.capsule import KeyArray, KeyStatus, Opcode
from kvlane.key_names import key_names
from kvlane.seams import Clock

_log = logging.getLogger(__name__)


class Resume(Protocol):
    """A callback that resumes a deferred command."""

    def __call__(
        self,
        awaited: AwaitedBlocks,
        then: Callable[[], None],
        *,
        succeeded: bool = True,
        removed: Mask = NONE_REMOVED,
        refusals: Statuses = NONE_REFUSED,
    ) -> None:
        """Resume as ``CapsuleServer.resume`` does; afterwards call ``then``, even on failure."""


class TierWork(ABC):
    """The work of a mover and a slot queue, in turns. Any thread may call the public methods."""

    def __init__(self, mover: Mover, slots: SlotQueue, clock: Clock) -> None:
        self._mover = mover
        self._slots = slots
        self._clock = clock
        self._inbox: deque[Callable[[], None]] = deque()

    @abstractmethod
    def start(self) -> None:
        """Begin to take turns."""

    @abstractmethod
    def stop(self) -> None:
        """Take no more turns; deferred commands stay unanswered."""

    @abstractmethod
    def press(self) -> None:
        """Ask for a turn, to check for work such as a shortage of room."""

    def take(self, awaited: AwaitedBlocks, resume: Resume) -> None:
        """Accept a deferred command."""
        self.call(partial(self._begin, awaited, resume))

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
        self._slots.step(self._clock())

    def _next_turn_in_ns(self) -> int | None:
        return soonest(self._mover.next_step_in_ns(self._clock()), self._slots.next_step_in_ns())

    def _begin(self, awaited: AwaitedBlocks, resume: Resume) -> None:
        now = self._clock()
        if awaited.opcode is Opcode.DELETE:
            self._delete(awaited, resume, now)
        elif awaited.wants_slots:
            go_on = partial(self._go_on, awaited, resume)
            self._slots.add(awaited.arrived_at, awaited.lengths, go_on)
        elif awaited.opcode is Opcode.STORE:
            self._mover.keep(awaited.keys, partial(self._end_keep, awaited, resume))
        else:
            self._mover.want(awaited.keys, partial(self._grant, awaited, resume), now)

    def _delete(self, awaited: AwaitedBlocks, resume: Resume, now: int) -> None:
        def answer(succeeded: bool) -> None:
            resume(awaited, lambda: None, succeeded=succeeded, removed=removed)

        # The callback may run before ``removed`` is set, so the answer goes through the inbox.
        removed = self._mover.delete(awaited.keys, lambda ok: self.call(partial(answer, ok)), now)

    def _end_keep(self, awaited: AwaitedBlocks, resume: Resume) -> None:
        """Resume a persistent STORE, and pin its copies until the lane has checked them."""
        held = self._mover.hold_copies(awaited.keys)
        resume(awaited, partial(self.call, held.end))

    def _go_on(
        self, awaited: AwaitedBlocks, resume: Resume, end: WaitEnd, then: Callable[[], None]
    ) -> None:
        refusals = np.full(
            len(awaited.keys) * (end is WaitEnd.GIVE_UP), KeyStatus.NO_SPACE, np.uint8
        )
        succeeded = end is not WaitEnd.DROP
        resume(awaited, partial(self.call, then), succeeded=succeeded, refusals=refusals)

    def _grant(self, awaited: AwaitedBlocks, resume: Resume, wish: Wish) -> None:
        """Resume a command, and unpin its promoted blocks afterwards."""
        names = key_names(awaited.keys) if wish.refusals else []
        refusals = np.array([wish.refusals.get(name, KeyStatus.OK) for name in names], np.uint8)
        resume(awaited, partial(self.call, partial(self._mover.end, wish)), refusals=refusals)


class TierThread(TierWork):
    """Takes the turns in a thread of its own."""

    def __init__(
        self,
        mover: Mover,
        slots: SlotQueue,
        media: Sequence[int],
        clock: Clock,
        on_death: Callable[[BaseException], None],
    ) -> None:
        """``media`` are descriptors that signal completions. A failure calls ``on_death``."""
        super().__init__(mover, slots, clock)
        self._on_death = on_death
        self._wake_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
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
