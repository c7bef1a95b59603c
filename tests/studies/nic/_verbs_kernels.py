"""A loop that keeps a queue pair busy, with nothing between it and the transport engine."""

from __future__ import annotations

from typing import Any

from kvlane.kernels.jit import kernel
from kvlane.kernels.native._clock_kernels import monotonic_ns
from kvlane.kernels.native.rawmem import stack_words
from kvlane.kernels.native.records import Address
from kvlane.transport.verbs import _call_kernels as verbs
from kvlane.transport.verbs.calls import VerbCalls


@kernel
def keep_busy(
    calls: VerbCalls,
    qp: int,
    cq: int,
    requests: Address[Any],
    completions: Any,
    sends: bool,
    until_ns: int,
) -> int:
    """Post a request for each completion until time is up; return the successful completions."""
    clock = stack_words(2)
    room = len(completions)
    free, done, now = room, 0, 0
    while now < until_ns:
        if free > 0 and sends:
            verbs.post_send(calls, qp, requests, free)
        elif free > 0:
            verbs.post_recv(calls, qp, requests, free)
        now = monotonic_ns(clock.ctypes.data)
        verbs.progress(calls, now)
        free = verbs.poll_cq(calls, cq, completions.ctypes.data, room)
        for index in range(free):
            done += completions[index].status == 0
    return done
