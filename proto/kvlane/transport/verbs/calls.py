"""The verbs as a table of function addresses, for compiled loops.

Every backend fills ``VerbCalls`` with kernels.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any, NamedTuple

from kvlane.kernels.native.records import Address, Function

FAULT = -1
"""The result of a failed function. ``Device.take_fault`` returns the error."""
NEEDS_PYTHON = -2
"""The result of a ``progress`` that forbids Python, if the device's next step runs some."""


class PostResult(IntEnum):
    """The result of posting a batch. A full queue accepts none of the requests."""

    POSTED = 0
    QUEUE_FULL = 1


class VerbCalls(NamedTuple):
    """Function addresses (``native.calls``); unused arguments are 0. Use ``Device.hold``."""

    context: Address[Any]
    """First argument of every function."""
    wanted: Address[int]
    """A word that is nonzero while another thread waits; release the device soon."""
    progress: Address[Function]
    """(context, now in ns, forbids Python): do pending work; return 1 if there was any, else 0.
    The ban also holds for a ``sleep`` that follows."""
    poll_cq: Address[Function]
    """(context, queue handle, address of ``WC``, capacity): return the completion count."""
    post_send: Address[Function]
    """(context, queue pair handle, address of ``SEND_WR``, count): return a ``PostResult``."""
    post_recv: Address[Function]
    """The same with ``RECV_WR``."""
    sleep: Address[Function]
    """(context, timeout in ns, wake-up descriptor or -1, patient): sleep until there may be work.
    If patient is 1, completions of SENDs need not end the sleep."""
    sums_reads: int
    """0 unless READs may set ``sum_addr``, which saves a second pass over their bytes. Else the
    least length of a block for which that is worth a request of its own."""
