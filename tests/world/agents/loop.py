"""An asyncio loop and an ``Environment`` for one process in virtual time."""

from __future__ import annotations

import asyncio
import contextvars
import math
from collections import deque
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, Future
from random import Random
from typing import Any

from dpu_agent.base.environment import Environment
from dpu_agent.cluster.protocol.limits import MS, SECOND
from tests.world.network import Network

# ruff: noqa: D102 - asyncio and Environment describe these methods

_EPOCH_MS = 1_800_000_000_000
_LONGEST_THREAD_NS = 2 * MS
_LONGEST_WAIT_NS = 600 * SECOND
_MOST_STEPS_AT_ONCE = 100_000


class KilledError(BaseException):
    """Ends the threads of a process that was killed."""


class MachineClock:
    """The clocks of a machine. Its attributes are the faults."""

    def __init__(self, network: Network, rng: Random) -> None:
        self._network, self._uptime_ns = network, rng.randrange(3600 * SECOND)
        self.rate = 1 + rng.uniform(-1e-4, 1e-4)
        self.skew_ms = rng.randint(-2000, 2000)

    def now_ns(self) -> int:
        """Return the monotonic time."""
        return self._uptime_ns + int(self._network.now * self.rate)

    def wall_ms(self) -> int:
        """Return the time since 1970."""
        return _EPOCH_MS + self._network.now // MS + self.skew_ms


class _AtOnce(Executor):
    """Runs work in the caller's thread."""

    def submit[T](self, work: Callable[..., T], /, *arguments: Any, **named: Any) -> Future[T]:
        future: Future[T] = Future()
        try:
            future.set_result(work(*arguments, **named))
        except Exception as error:
            future.set_exception(error)
        return future


class VirtualEnvironment(Environment):
    """The surroundings of one run of an agent."""

    def __init__(self, clock: MachineClock, random: Random, host: str) -> None:
        self._clock, self.random, self._host = clock, random, host

    def now_ns(self) -> int:
        return self._clock.now_ns()

    def wall_ms(self) -> int:
        return self._clock.wall_ms()

    def threads(self, *_: Any) -> Executor:
        return _AtOnce()

    def host_name(self) -> str:
        return self._host

    def machine_name(self) -> str:
        return self._host


class _Handle:
    __slots__ = ("arguments", "callback", "context")

    def __init__(
        self, callback: Callable[..., object], arguments: Any, context: contextvars.Context | None
    ) -> None:
        self.callback: Callable[..., object] | None = callback
        self.arguments, self.context = arguments, context

    def cancel(self) -> None:
        self.callback = self.arguments = None


_AbstractLoop: Any = asyncio.AbstractEventLoop
"""Its type stubs demand all methods, while the class itself lets the unused ones raise."""


class VirtualLoop(_AbstractLoop):  # type: ignore[misc]
    """Its callbacks are events of the network. Work in a thread takes a random moment."""

    def __init__(self, network: Network, clock: MachineClock, rng: Random) -> None:
        self._network, self._clock, self._rng = network, clock, rng
        self.errors: list[str] = []
        """The exceptions that nothing has caught."""
        self.is_alive, self._is_paused, self._is_due = True, False, False
        self._ready: deque[_Handle] = deque()
        self._tasks: dict[asyncio.Task[Any], None] = {}
        self._busy_until: dict[Executor, int] = {}

    # Faults

    def pause(self) -> None:
        """Stop the process, as SIGSTOP does."""
        self._is_paused = True

    def resume(self) -> None:
        """Let it go on."""
        self._is_paused = False
        self._wake()

    def kill(self) -> None:
        """End the process. Its tasks are unwound, and cannot reach the world."""
        self.is_alive, self._is_paused = False, False
        self._ready = deque(each for each in self._ready if each.context is not None)
        self._network.at(self._network.now, self._unwind)

    def _unwind(self) -> None:
        while self._tasks:
            for task in self._tasks:
                task.cancel()
            self._run_ready()

    def wait_for[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run work on the loop from one of its threads, while the world goes on."""
        if not self.is_alive:
            work.close()
            raise KilledError
        task: asyncio.Task[T] = self.create_task(work)
        limit = self._network.now + _LONGEST_WAIT_NS
        self._network.run_until(lambda: task.done() or self._network.now > limit)
        if not self.is_alive:
            raise KilledError
        if not task.done():
            raise RuntimeError("a thread has waited ten minutes for its loop")
        return task.result()

    # The part of asyncio's loop that the agent uses

    def time(self) -> float:
        return self._clock.now_ns() / SECOND

    def call_soon(self, callback: Any, *arguments: Any, context: Any = None) -> Any:
        handle = _Handle(callback, arguments, context)
        if self.is_alive or context is not None:  # only tasks and futures pass a context
            self._ready.append(handle)
            self._wake()
        return handle

    call_soon_threadsafe = call_soon

    def call_later(self, delay: float, callback: Any, *arguments: Any, context: Any = None) -> Any:
        handle = _Handle(callback, arguments, context)
        delay_ns = math.ceil(max(delay, 0) * SECOND / self._clock.rate) + 1
        self._network.at(self._network.now + delay_ns, self._fire, handle)
        return handle

    def call_at(self, when: float, callback: Any, *arguments: Any, context: Any = None) -> Any:
        return self.call_later(when - self.time(), callback, *arguments, context=context)

    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, **_: Any) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self)
        self._tasks[task] = None
        task.add_done_callback(self._tasks.pop)
        return task

    def run_in_executor(self, executor: Any, func: Any, *arguments: Any) -> asyncio.Future[Any]:
        """A pool of its own has one thread, and so keeps the order."""
        future = self.create_future()
        at = self._network.now + self._rng.randrange(_LONGEST_THREAD_NS)
        if executor is not None:
            at = self._busy_until[executor] = max(at, self._busy_until.get(executor, 0))
        self._network.at(at, self._fire, _Handle(_work, (future, func, arguments), None))
        return future

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return False

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        if self.is_alive:
            self.errors.append(f"{context['message']}: {context.get('exception')!r}")

    def _fire(self, handle: _Handle) -> None:
        if handle.callback is not None and self.is_alive:
            self._ready.append(handle)
            self._run_ready()

    def _wake(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._network.at(self._network.now, self._run_due)

    def _run_due(self) -> None:
        self._is_due = False
        self._run_ready()

    def _run_ready(self) -> None:
        outer = asyncio._get_running_loop()
        asyncio._set_running_loop(self)
        try:
            for _ in range(_MOST_STEPS_AT_ONCE):
                if self._is_paused or not self._ready:
                    return
                self._run(self._ready.popleft())
            raise RuntimeError("a loop spins without any time passing")
        finally:
            asyncio._set_running_loop(outer)

    def _run(self, handle: _Handle) -> None:
        if (callback := handle.callback) is None:
            return
        try:
            if handle.context is None:
                callback(*handle.arguments)
            else:
                handle.context.run(callback, *handle.arguments)
        except KilledError:
            pass
        except Exception as error:
            self.call_exception_handler({"message": "a callback has failed", "exception": error})


def finish[T](future: asyncio.Future[T], result: T) -> None:
    """Give a future its result, unless its caller has stopped waiting."""
    if not future.done():
        future.set_result(result)


def _work[T](future: asyncio.Future[T], function: Callable[..., T], arguments: Any) -> None:
    """A thread finishes its work, even if its caller has stopped waiting."""
    try:
        result = function(*arguments)
    except Exception as error:
        if not future.done():
            future.set_exception(error)
    else:
        finish(future, result)
