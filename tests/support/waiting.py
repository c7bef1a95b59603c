"""The ways in which tests wait: for a descriptor, or for something that sets no event."""

from __future__ import annotations

import asyncio
import inspect
import select
import time
from collections.abc import Callable

PATIENCE_S = 30.0
"""For what must come about; much longer than it takes."""
_PAUSE_S = 0.01


def wait_for_input(descriptors, timeout_s: float) -> list[int]:
    """Return the numbers of the descriptors or files that can be read, once there is one."""
    poller = select.poll()
    for descriptor in descriptors:
        poller.register(descriptor, select.POLLIN)
    events = dict(poller.poll(timeout_s * 1000))
    assert select.POLLNVAL not in events.values(), "a descriptor is closed"
    return list(events)


def is_readable(descriptor, timeout_s: float = 0) -> bool:
    """True if a descriptor or file can be read within some seconds."""
    return bool(wait_for_input([descriptor], timeout_s))


def wait_until(
    holds: Callable[[], object], patience_s: float = PATIENCE_S, *, pause_s: float = _PAUSE_S
) -> None:
    """Wait in this thread until ``holds`` gives something true."""
    give_up_s = time.monotonic() + patience_s
    while True:
        # Before the look, so that a process which was held up gets one more.
        is_late = time.monotonic() > give_up_s
        if holds():
            return
        assert not is_late, f"the condition did not come about in {patience_s:g} s"
        time.sleep(pause_s)


async def until(
    holds: Callable[[], object], patience_s: float = PATIENCE_S, *, pause_s: float = _PAUSE_S
) -> None:
    """The same on the loop; ``holds`` may be a coroutine function."""
    give_up_s = time.monotonic() + patience_s
    while True:
        is_late, found = time.monotonic() > give_up_s, holds()
        if await found if inspect.isawaitable(found) else found:
            return
        assert not is_late, f"the condition did not come about in {patience_s:g} s"
        await asyncio.sleep(pause_s)
