"""The table of a software device's compiled verbs, and the error codes that they report."""

from __future__ import annotations

from enum import IntEnum
from types import ModuleType
from typing import Any

from kvlane.errors import VerbsError
from kvlane.kernels.native.records import Address
from kvlane.transport.verbs.calls import VerbCalls


class Fault(IntEnum):
    """Numbers of faults; ``FAULT_TEXTS`` says what they mean."""

    NONE = 0
    QP_CLOSED = 1
    CQ_CLOSED = 2
    NOT_CONNECTED = 3
    OVERRUN = 4
    CALLBACK = 5
    """A Python callback raised an exception, which ``Callbacks`` has saved."""
    BAD_OPCODE = 6
    BAD_LENGTH = 7
    INLINE = 8


FAULT_TEXTS = {
    Fault.QP_CLOSED: "the queue pair is closed",
    Fault.CQ_CLOSED: "the completion queue is closed",
    Fault.NOT_CONNECTED: "the queue pair is not connected: connect it before posting",
    Fault.OVERRUN: "completion queue overrun: it is too small for what was posted",
    Fault.CALLBACK: "the link or an observer of the NIC failed",
    Fault.BAD_OPCODE: "the shm transport carries SEND, RDMA_WRITE and RDMA_READ only",
    Fault.BAD_LENGTH: "the length is negative or above max_message_bytes",
    Fault.INLINE: "the shm transport has no inline data: post from registered memory",
}


def fault_error(number: int) -> VerbsError:
    """The exception for a fault."""
    return VerbsError(FAULT_TEXTS[Fault(number)])


def verb_calls(
    kernels: ModuleType, context: Address[Any], wanted: Address[int], sums_reads: int = 1
) -> VerbCalls:
    """Build a device's table from its module of entry kernels."""
    verbs = (kernels.PROGRESS, kernels.POLL_CQ, kernels.POST_SEND, kernels.POST_RECV, kernels.SLEEP)
    progress, poll_cq, post_send, post_recv, sleep = (verb.address for verb in verbs)
    return VerbCalls(context, wanted, progress, poll_cq, post_send, post_recv, sleep, sums_reads)
