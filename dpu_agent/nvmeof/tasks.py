"""Coroutines for a lane's thread, whose loop is compiled code and so cannot be asyncio's."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Coroutine, Generator
from functools import partial
from typing import Any

Work = Coroutine["Promise[Any]", None, None]


class Promise[T]:
    """A result that one coroutine awaits. The first outcome counts."""

    __slots__ = ("_error", "_value", "is_done", "wake")

    def __init__(self) -> None:
        self.is_done = False
        self.wake: Callable[[], None] | None = None
        self._error: Exception | None = None

    def give(self, value: T, error: Exception | None = None) -> None:
        """Let the coroutine go on at the next ``Tasks.run``: with ``value``, or by raising."""
        if not self.is_done:
            self.is_done, self._value, self._error = True, value, error
            if self.wake is not None:
                self.wake()

    def __await__(self) -> Generator[Promise[T], None, T]:
        if not self.is_done:
            yield self
        if self._error is not None:
            raise self._error
        return self._value


class Tasks:
    """Runs coroutines that await only ``Promise``, in the order in which they get ready."""

    def __init__(self) -> None:
        self.ready: deque[Work] = deque()

    def run(self) -> bool:
        """Run all until they wait or end; return whether any was ready."""
        ready, had_any = self.ready, bool(self.ready)
        while ready:
            work = ready.popleft()
            try:
                work.send(None).wake = partial(ready.append, work)
            except StopIteration:
                continue
        return had_any


class Allowance:
    """An amount that coroutines take in turn and give back; an amount of 1 is a lock."""

    __slots__ = ("_waiting", "left")

    def __init__(self, amount: int) -> None:
        self.left = amount
        self._waiting: deque[tuple[int, Promise[None]]] = deque()

    async def take(self, amount: int) -> None:
        """Wait until the earlier takers are served, and so much is left."""
        if self._waiting or self.left < amount:
            self._waiting.append((amount, turn := Promise[None]()))
            await turn
        else:
            self.left -= amount

    def give_back(self, amount: int) -> None:
        """Return what ``take`` gave."""
        self.left += amount
        while self._waiting and self._waiting[0][0] <= self.left:
            wanted, turn = self._waiting.popleft()
            self.left -= wanted
            turn.give(None)
