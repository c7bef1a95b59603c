"""STOREs over TCP that their host has stopped waiting for, while a relay still has their bytes."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager
from functools import partial
from typing import Any

from host_driver import SyncDpu
from kvlane.errors import TransferError
from tests.support.networks.flow_relay import FlowRelay
from tests.support.waiting import wait_until

_NOT_ENDED_S = 0.2


@contextmanager
def stalled_store(
    target: str, connect: Callable[[str], SyncDpu], keys: Any, blocks: Any, **options: Any
) -> Iterator[LateStore]:
    """Send a STORE whose command stays in a relay. The exit awaits its end at the agent."""
    with closing(FlowRelay(target)) as relay, connect(relay.control) as dpu:
        late = LateStore(relay, dpu, keys, blocks, **options)
        yield late
        late.resume()
        wait_until(lambda: late.operation.ended)
        if late.operation.error is not None:
            # The agent ends the session only after it has taken in all that came before.
            wait_until(late.has_ended_at_agent)


class LateStore:
    """``dpu`` is the connection of the STORE."""

    def __init__(self, relay: FlowRelay, dpu: SyncDpu, keys: Any, blocks: Any, **options: Any):
        self.dpu, self._relay, self._session = dpu, relay, dpu._switch.session
        self._news: list[None] = []
        self._session.on_news = partial(self._news.append, None)
        (flow,) = relay.flows
        flow.holds_at = flow.nbytes + _least_bytes(keys)
        self.operation = self._session.store(keys, blocks, **options)
        self._session.start(self.operation)
        wait_until(lambda: flow.nbytes >= flow.holds_at)

    def cancel(self) -> None:
        """Do as a time-out of asyncio does."""
        self._session.poller.cancel(self.operation, lambda: None)

    def give_up(self) -> None:
        """Do as the STORE's deadline does."""
        self._session.poller.fail(TransferError("the STORE did not end in time"))

    def resume(self) -> None:
        self._relay.resumes.set()

    def has_ended_at_agent(self) -> bool:
        return bool(self._news)

    def outlast(self, call: Callable[[], Any]) -> Any:
        """Return the result of a call, which gets the time to overtake the STORE."""
        with ThreadPoolExecutor(1) as thread:
            wait([future := thread.submit(call)], _NOT_ENDED_S)
            self.resume()
            return future.result()


def _least_bytes(keys: Any) -> int:
    """More than an ACK has, and no more than any command."""
    return 128 + 32 * len(keys)
