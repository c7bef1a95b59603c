"""One session's offload calls: their division between agent and host, and their counters."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeGuard

import numpy as np
from numpy.typing import NDArray

from host_driver.connection.short_path import MOST_LISTED_BLOCKS, ShortPath
from host_driver.offload.capabilities import OffloadCapabilities
from host_driver.offload.fallback import HostFallback
from host_driver.offload.operation import COMMAND_BYTES, OffloadOperation
from host_driver.offload.request import (
    ABORTED,
    BAD_TAG,
    OK,
    UNSUPPORTED,
    OffloadRequest,
    Steps,
    listed_steps,
)
from host_driver.operations.buffers import Blocks
from host_driver.regions.registrations import Registrations
from host_driver.regions.staging import Staging
from host_driver.results import OffloadResult
from kvlane.codecs.steps import Step, pack_steps
from kvlane.errors import KvlaneError
from kvlane.limits import MAX_BLOCK_BYTES

_COUNTERS = ("offload_agent_buffers", "offload_host_buffers", "offload_bad_tags")
_BYTES = np.dtype(np.uint8)


class OffloadDispatch:
    """Makes and concludes the operations of one session. Any thread may call."""

    def __init__(
        self, memory: Registrations, staging: Staging, why_ended: Callable[[], KvlaneError | None]
    ) -> None:
        self._memory, self._staging = memory, staging
        self.fallback = HostFallback(why_ended)
        self.counters = dict.fromkeys(_COUNTERS, 0)
        self._counting = threading.RLock()
        self.set_offered(OffloadCapabilities())

    def set_offered(self, offered: OffloadCapabilities) -> None:
        """Take the agent's capabilities from the handshake."""
        self.offered = offered
        self._limits = {
            (each.algorithm, each.undo): each.max_buffer_bytes for each in offered.operations
        }

    def operation(self, request: OffloadRequest, deadline_ns: int) -> OffloadOperation:
        """Return the agent's part of a call. It is empty if the agent lacks one of the steps."""
        limit_bytes = self._limit_bytes(request.steps)
        return OffloadOperation(request, deadline_ns, self._memory, self._staging, limit_bytes)

    def _limit_bytes(self, steps: tuple[Step, ...]) -> int:
        least = MAX_BLOCK_BYTES
        for step in steps:  # a loop is faster than a generator while the caches are cold
            least = min(least, self._limits.get((step.algorithm, step.undo), -1))
        return least

    def run_short(
        self, path: ShortPath, steps: Steps, sources: Blocks, into: Blocks | None
    ) -> OffloadResult | None:
        """Run a blocking call of one command over registered memory; None for any other call."""
        steps = listed_steps(steps)
        packed, request = pack_steps(steps), None
        pair: tuple[Any, Any] = sources, into
        if _are_rows(sources, into):
            longest = sources.shape[1]
        elif into is not None and _is_short_list(sources) and _is_short_list(into):
            request = OffloadRequest(steps, sources, into)
            pair, longest = (request.sources, request.targets), request.sources.lengths.max()
        else:
            return None
        if longest > self._limit_bytes(steps) or longest * len(sources) > COMMAND_BYTES:
            return None
        error = None
        try:
            results = path.offload(packed, *pair)
        except KvlaneError as failure:
            results, error = failure.results, failure
            if results is None:
                raise
        if results is None:
            return None
        (statuses, lengths), count = results, len(sources)
        if request is None and error is None and statuses.tobytes().count(OK) == count:
            with self._counting:
                self.counters["offload_agent_buffers"] += count
            return OffloadResult(statuses, lengths, np.zeros(count, np.bool_), into)
        request = request or OffloadRequest(steps, sources, into)
        request.error = error
        request.take_results(0, statuses, lengths)
        return self.finish(request)

    def finish(self, request: OffloadRequest) -> OffloadResult:
        """Run the buffers that the agent has left, in this thread, and conclude the call."""
        if request.needs_host:
            self.fallback.run(request)
        return self.conclude(request)

    def conclude(self, request: OffloadRequest) -> OffloadResult:
        """Count an ended call's buffers, and return its result or raise its error."""
        counters = self.counters
        ended = request.count - request.count_of(ABORTED) - request.count_of(UNSUPPORTED)
        on_host = int(np.count_nonzero(request.on_host))
        with self._counting:
            counters["offload_agent_buffers"] += ended - on_host
            counters["offload_host_buffers"] += on_host
            counters["offload_bad_tags"] += request.count_of(BAD_TAG)
        return request.conclude()


def _are_rows(sources: Any, into: Any) -> TypeGuard[NDArray[np.uint8]]:
    """True for two arrays with equally many contiguous rows of bytes, which need no other check."""
    return (
        type(sources) is type(into) is np.ndarray
        and sources.dtype is into.dtype is _BYTES
        and sources.strides[1:] == into.strides[1:] == (1,)
        and len(sources) == len(into)
        and sources.size > 0
        and into.flags.writeable
    )


def _is_short_list(buffers: Any) -> bool:
    is_listed = type(buffers) is list or getattr(buffers, "ndim", 0) > 1
    return is_listed and 0 < len(buffers) <= MOST_LISTED_BLOCKS


async def await_writer(writer: asyncio.Future[None], request: OffloadRequest) -> None:
    """Await a part of a call. A cancellation stops it, and is raised only after its last write."""
    try:
        await asyncio.shield(writer)
    except asyncio.CancelledError:
        request.is_cancelled = True
        while not writer.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([writer])
        raise
