"""A host whose STORE has reserved its keys, and stalls until it is told how to end."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, suppress
from typing import Any
from unittest.mock import patch

from host_driver import SyncDpu
from kvlane.errors import KvlaneError
from kvlane.transport.tcp import queue_pair
from tests.support.networks.stalling_relay import StallingRelay
from tests.support.waiting import wait_until

_MARK_BYTES = 64
_NOT_ENDED_S = 0.1


class SlowWriter:
    """``connect(relay)`` connects over TCP to what has the relay's ``control``."""

    def __init__(self, agent: Any, connect: Callable[[StallingRelay], SyncDpu]) -> None:
        with ExitStack() as stack:
            self._threads = stack.enter_context(ThreadPoolExecutor(3))
            self._relay = stack.enter_context(closing(StallingRelay(agent.control)))
            # A pushed block would stall ahead of its command, which reserves the key.
            with patch.object(queue_pair, "_SENDS_COMMANDS", 0):
                self.dpu = stack.enter_context(connect(self._relay))
            self._stack = stack.pop_all()

    def __enter__(self) -> SlowWriter:
        return self

    def __exit__(self, *_: object) -> None:
        self._relay.resume()
        self._threads.shutdown()
        with suppress(KvlaneError):
            self._stack.close()

    def begin(self, call: Callable[[], Any], block: Any) -> Future[Any]:
        """Make a call of ``dpu`` that stalls in this block, if the agent asks for it."""
        self._relay.stall_at(bytes(block)[-_MARK_BYTES:])
        begun = self._threads.submit(call)
        wait_until(lambda: self._relay.has_stalled or begun.done())
        return begun

    def die(self) -> None:
        """Cut the connection in the middle of the stalled block."""
        self._relay.cut()

    def race(self, call: Callable[[], Any], *, fails: bool, waits: bool = True) -> Any:
        """Return the result of another host's call, during which this one goes on or dies."""
        second = self._threads.submit(call)
        has_ended = bool(wait([second], _NOT_ENDED_S).done)
        assert not (waits and has_ended), f"it has not waited: {second.result()}"
        (self._relay.cut if fails else self._relay.resume)()
        return second.result()
