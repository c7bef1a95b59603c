"""One session's offload calls: their division between agent and host, and their counters."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, TypeGuard

import numpy as np
from numpy.typing import NDArray

from host_driver.command_queue.interrupts import deferring, holding
from host_driver.offload.capabilities import OffloadCapabilities
from host_driver.offload.fallback import HostFallback
from host_driver.offload.operation import COMMAND_BYTES, OPEN_COMMANDS, OffloadOperation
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
from host_driver.regions._placement_kernels import address_of
from host_driver.regions.registrations import Registrations
from host_driver.regions.staging import Staging
from host_driver.results import OffloadResult
from kvlane.codecs.steps import KEY_BYTES, NONCE_BYTES, TAG_BYTES, Step, pack_steps
from kvlane.errors import KvlaneError
from kvlane.limits import MAX_BLOCK_BYTES

_COUNTERS = ("offload_agent_buffers", "offload_host_buffers", "offload_bad_tags")
_BYTES = np.dtype(np.uint8)
_SHORT_BUFFERS = 16
_SHORT_BYTES = OPEN_COMMANDS * COMMAND_BYTES
"""An interrupted call leaves as many bytes in flight on either path."""
_CHEAP = frozenset((*KEY_BYTES, "crc32c"))
"""These algorithms take about as long as a copy. SHA-256 takes several times as long."""
_PLAIN_PROFILE = "emulator"
"""Any other profile describes a device that is being tried, and gets all jobs that it offers."""
_FEW_BUFFERS, _LONG_BUFFER_BYTES = 4, 32 << 10
"""More buffers with a shorter mean are quicker to copy than to pass through Python one by one."""

ShortCall = tuple[tuple[Step, ...], tuple[bytes, Any, Any], OffloadRequest | None]
"""The steps, the arguments of ``ShortPath.offload``, and the request if the buffers are lists."""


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

    def set_offered(self, offered: OffloadCapabilities, *, copies_all: bool = False) -> None:
        """Take the agent's capabilities; ``copies_all`` if registered memory is copied too."""
        self.offered, self._copies_all = offered, copies_all
        self._cheap = _CHEAP if offered.profile == _PLAIN_PROFILE else frozenset()
        self._limits = {
            (each.algorithm, each.undo): each.max_buffer_bytes for each in offered.operations
        }

    def request(
        self, steps: Steps, sources: Blocks, into: Blocks | None, declined: ShortCall | None = None
    ) -> OffloadRequest:
        """Check a call. It ``needs_host`` at once if moving its bytes costs more than its steps."""
        request = (declined[-1] if declined else None) or OffloadRequest(steps, sources, into)
        if self._is_cheap(request.steps):
            nbytes = sum(request.sources.lengths.tolist())
            if _has_long_buffers(request.count, nbytes) and self._is_mostly_copied(request, nbytes):
                request.statuses.fill(UNSUPPORTED)
        return request

    def _is_cheap(self, steps: tuple[Step, ...]) -> bool:
        return len(steps) == 1 and steps[0].algorithm in self._cheap

    def _copies_everything(self) -> bool:
        return self._copies_all or not self._memory.snapshot.size

    def _is_mostly_copied(self, request: OffloadRequest, source_bytes: int) -> bool:
        """Whether the host would copy more than half as many bytes as the sources have."""
        if self._copies_everything():
            return True
        sides = (
            [request.sources]
            if request.steps[0].digest_only
            else [request.sources, request.targets]
        )
        copied = (side.lengths[self._memory.locate(side).rkeys < 0].tolist() for side in sides)
        return 2 * sum(map(sum, copied)) > source_bytes

    def encrypt_rows(self, step: Steps, sources: Any, into: Any) -> OffloadResult | None:
        """Run the usual blocking ``encrypt`` that ``request`` would leave to the host, without its
        checks for each buffer. Return None for any other call."""
        if type(step) is not Step or not step.key or step.undo or step.nonce:
            return None
        if not (self._cheap and _are_rows(sources, into)) or sources.size > COMMAND_BYTES:
            return None
        count, nbytes = len(sources), NONCE_BYTES + sources.shape[1] + TAG_BYTES
        if not _has_long_buffers(count, sources.size) or nbytes > min(
            into.shape[1], MAX_BLOCK_BYTES
        ):
            return None
        if np.may_share_memory(sources, into) or not self._is_copied(sources, into):
            return None
        if not self.fallback.encrypt_rows(step, sources, into):
            return None
        holding(self._counting, self._count, 0, count, 0)
        lengths, on_host = np.empty(count, np.uint32), np.empty(count, np.bool_)
        lengths.fill(nbytes)  # ``np.full`` takes several times as long
        on_host.fill(True)
        return OffloadResult(np.zeros(count, np.uint8), lengths, on_host, into)

    def _is_copied(self, *arrays: NDArray[np.uint8]) -> bool:
        """Whether one of some arrays begins outside registered memory, or all memory is copied."""
        if self._copies_everything():
            return True
        starts, ends, _ = self._memory.snapshot
        firsts = (address_of(array[:1]) for array in arrays)
        return not all(((starts <= first) & (first < ends)).any() for first in firsts)

    def operation(self, request: OffloadRequest, deadline_ns: int) -> OffloadOperation:
        """Return the agent's part of a call. It is empty if the agent lacks one of the steps."""
        limit_bytes = self._limit_bytes(request.steps)
        return OffloadOperation(request, deadline_ns, self._memory, self._staging, limit_bytes)

    def _limit_bytes(self, steps: tuple[Step, ...]) -> int:
        least = MAX_BLOCK_BYTES
        for step in steps:  # a loop is faster than a generator while the caches are cold
            least = min(least, self._limits.get((step.algorithm, step.undo), -1))
        return least

    def plan_short(self, steps: Steps, sources: Blocks, into: Blocks | None) -> ShortCall | None:
        """Check a call's arguments; return None unless one command can carry it."""
        steps = listed_steps(steps)
        if self._is_cheap(steps) and self._copies_everything():
            return None
        pair: tuple[Any, Any] = sources, into
        if _are_rows(sources, into):
            request, packed, longest = None, pack_steps(steps), sources.shape[1]
        elif into is not None and _is_short_list(sources) and _is_short_list(into):
            request = OffloadRequest(steps, sources, into)
            pair, packed = (request.sources, request.targets), request.packed_steps
            longest = request.sources.lengths.max()
        else:
            return None
        if longest > self._limit_bytes(steps) or longest * len(sources) > _SHORT_BYTES:
            return None
        return steps, (packed, *pair), request

    def run_short(
        self, loaded: Callable[[], Any], call: ShortCall
    ) -> OffloadResult | OffloadRequest | None:
        """Run the blocking call that ``ShortPath.offload`` has returned.

        Return a request that needs ``finish``, unless all went well. Return None if the call needs
        the general path after all, as unregistered memory does.
        """
        steps, (_, sources, targets), request = call
        error = None
        try:
            results = loaded()
        except KvlaneError as failure:
            results, error = failure.results, failure
            if results is None:
                raise
        if results is None:
            return None
        (statuses, lengths), count = results, len(sources)
        if request is None and error is None and statuses.tobytes().count(OK) == count:
            holding(self._counting, self._count, count, 0, 0)
            return OffloadResult(statuses, lengths, np.zeros(count, np.bool_), targets)
        request = request or OffloadRequest(steps, sources, targets)
        request.error = error
        request.take_results(0, statuses, lengths)
        return request

    def finish(self, request: OffloadRequest) -> OffloadResult:
        """Run the buffers that the agent has left, in this thread, and conclude the call."""
        if request.needs_host:
            deferring(self.fallback.run, request)
        return self.conclude(request)

    def conclude(self, request: OffloadRequest) -> OffloadResult:
        """Count an ended call's buffers, and return its result or raise its error."""
        ended = request.count - request.count_of(ABORTED) - request.count_of(UNSUPPORTED)
        on_host = int(np.count_nonzero(request.on_host))
        holding(self._counting, self._count, ended - on_host, on_host, request.count_of(BAD_TAG))
        return request.conclude()

    def _count(self, on_agent: int, on_host: int, bad_tags: int) -> None:
        self.counters["offload_agent_buffers"] += on_agent
        self.counters["offload_host_buffers"] += on_host
        self.counters["offload_bad_tags"] += bad_tags


def _has_long_buffers(count: int, nbytes: int) -> bool:
    return count <= _FEW_BUFFERS or nbytes >= count * _LONG_BUFFER_BYTES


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
    return is_listed and 0 < len(buffers) <= _SHORT_BUFFERS
