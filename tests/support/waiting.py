"""The way in which tests wait for something that sets no event."""

from __future__ import annotations

import asyncio
import inspect
import time
from collections.abc import Callable

PATIENCE_S = 30.0
"""For what must come about; much longer than it takes."""
_PAUSE_S = 0.01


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
