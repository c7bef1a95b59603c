"""The memory that the server shares with programs. ``c_header`` derives the C structs from it.

Each word has one writer, except ``pollers``, ``calls`` and ``is_poller_told``.
Positions in rings never wrap.
"""

from __future__ import annotations

import numpy as np

from emulator.injection.plan import Verb
from emulator.roce.engine import EngineLimits
from emulator.roce.state import MAX_INLINE_BYTES, RQE, WQE
from kvlane.kernels.native.records import dtype_of

LIMITS = EngineLimits(max_qps=1 << 17, max_cqs=1 << 12, max_srqs=1 << 10, max_mrs=1 << 17)
"""Untouched entries take no memory, and no loop visits them."""
SUBMISSIONS = 256
STAGE_BYTES = 256 * 1024
"""The most payload that one system call, or one bounce, moves."""
NAME_BYTES = 24
SLEEPERS = 64
MAX_WORDS = 256
"""The most words in a request or a reply."""

SEND_QUEUES, RECV_QUEUES, SHARED_QUEUES = 0, LIMITS.max_qps, 2 * LIMITS.max_qps
"""A work queue's number is one of these plus the index of its QP or SRQ."""
WORK_QUEUES = SHARED_QUEUES + LIMITS.max_srqs
"""A submission with this number plus an ``Order`` is for the sanitizer."""

DEVICE_PAGE = np.dtype(
    [
        ("naps", "i8"),  # odd while the server sleeps, or is about to
        ("news", "i8"),  # rises with each batch of completions; its low half is a futex
        ("pollers", "i8"),  # set by a thread that waits for news, cleared by the server
        ("is_down", "i8"),  # 1 while the port is down
        ("sanitizes", "i8"),
        ("late_writes", "i8"),  # as ``Nic.late_writes``, before each batch of completions
        ("calls", "i8", (len(Verb),)),  # counted by all programs while a fault is due
        ("due", "i8", (len(Verb),)),  # the next call of each verb that has a fault, or 0
        ("retired", "i8", (WORK_QUEUES,)),  # requests that have left each work queue
    ]
)
"""One page for a device, which all its contexts map."""

SUBMISSION = np.dtype(
    [("queue", "i8"), ("send", WQE), ("receive", RQE), ("inlined", "u1", (MAX_INLINE_BYTES,))]
)
CONTEXT_PAGE = np.dtype(
    [
        ("tail", "i8"),  # written by the program
        ("head", "i8"),
        ("failed", "i8"),  # 1 once the server has given the context up
        ("poster", "i8"),  # with a sanitizer, the thread of the newest send
        ("sleepers", "i8", (SLEEPERS,)),  # the origin of a wait for an event, by channel modulo
        ("ring", SUBMISSION, (SUBMISSIONS,)),
        ("bounce", "u1", (STAGE_BYTES,)),
    ]
)
"""One page for a context. All its work requests pass one ring, in the order of posting."""


class CqPage:
    """The start of a completion queue's memory. The transport engine's own ring follows it."""

    head: int  # this and the next two words are written by the program
    arms: int  # requests for a notification so far
    solicited_arms: int
    tail: int
    overrun: int
    poller: int  # the program's origin of an empty poll since the last completion, or 0
    is_poller_told: int  # set by the program with that, cleared by the server


CQ_PAGE = dtype_of(CqPage)


class Bounce:
    """An order to copy between ``bounce`` and the program's memory. The answer is an errno word."""

    address: int
    nbytes: int
    writes: int


BOUNCE = dtype_of(Bounce)


def offset_of(record: np.dtype[np.void], field: str) -> int:
    """Return a field's offset in bytes."""
    assert record.fields is not None
    return int(record.fields[field][1])
