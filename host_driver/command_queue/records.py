"""The records of the command queue's kernels: jobs, credits and the queue.

A job is a batch of commands with one opcode. ``next_job`` links it into at most one list: the
waiting list until all its commands are sent, the finished list once all are answered.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any

from kvlane.kernels.native.rawmem import int_record
from kvlane.kernels.native.records import Address, dtype_of
from kvlane.limits import MAX_QUEUE_DEPTH
from kvlane.transport.verbs.records import Wc


class Job:
    """A batch of commands. Results of unanswered commands stay untouched."""

    opcode: int
    command_flags: int  # not "flags", which numpy arrays have already
    part_offset: int  # the start of each part of a RETRIEVE with PART; a STORE's patience
    keys: Address[bytes]  # the keys
    addrs: Address[int]  # the blocks' addresses; 0 for opcodes that move no blocks
    rkeys: Address[int]  # the blocks' remote keys
    lengths: Address[int]  # the blocks' lengths
    checksums: Address[int]  # 32-bit checksums, or 0
    tokens: Address[int]  # the blocks' 32-bit positions plus 1, or 0
    results: Address[int]  # JobKeys.results
    spans: Address[int]  # JobKeys.spans
    span_count: int
    next_span: int  # first span that is not sent
    open_spans: int  # number of unanswered spans
    refusal: int  # the first CommandStatus that is not OK
    trace_ids: Address[bytes]  # the header's TRACE_BYTES, or 0
    linked: int  # 1 once it has been given to a queue
    next_job: Address[Job]  # the next job in the same list


JOB = dtype_of(Job)

SINGLE = int_record(
    *(JOB.names or ()),
    "key_count",
    "buffers",  # address of the addresses of the caller's buffers
    "named_addrs",  # the value of ``addrs`` for a job that moves blocks
    "staged_bytes",  # used from the start of staging
    "staging",
    "staging_rkey",
    "staging_bytes",
    "piece_bytes",  # the least staged bytes of a piece of a STORE; 0 = a STORE stays whole
    "block_bytes",  # the namespace's, or 0
    "first_source",  # for an OFFLOAD over two arrays: this and the next five describe their rows
    "source_step",
    "source_bytes",  # 0 = Python has listed the buffers
    "first_target",
    "target_step",
    "target_bytes",
    "long_stay_ns",  # replaces stay_ns for a large OFFLOAD
    "queue",  # this and the next three are the arguments of run_until
    "spin_ns",
    "stay_ns",
    "wake_fd",
)
"""A reusable JOB with the keys of one capsule, and all that a direct call needs."""

MOST_PIECES = 8
"""The commands of a direct STORE, which overlap its copies with its transfers."""


class Credit:
    """A credit, with its send buffer."""

    command_id: int  # or FREE_CREDIT
    job: Address[Job]  # ; 0 once the response has come, and in a free credit
    span: int
    sent: int  # 1 once the SEND has completed


CREDIT = dtype_of(Credit)


class Queue:
    """The state of one connection's queue."""

    cq: int
    qp: int
    session: int
    boot_low: int
    boot_high: int
    depth: int
    receive_depth: int
    send_memory: Address[Any]  # from here on
    receive_memory: Address[Any]
    sends: Address[bytes]  # a prepared SEND_WR for each credit
    receives: Address[bytes]  # RECV_WR, one a buffer
    outgoing: Address[Any]  # SEND_WR to post at once
    incoming: Address[bytes]  # RECV_WR to post at once
    completions: Address[Wc]
    credits: Address[Credit]
    free: Address[int]  # words: the free credits, a stack
    interrupt: Address[int]  # a word that other threads set to 1 to end run_until
    clock: Address[int]  # words for the clock
    verbs: Address[int]  # words of the device's ``VerbCalls``
    free_count: int
    sequence: int  # number of the last command
    in_flight: int
    waiting_head: Address[Job]
    waiting_tail: Address[Job]
    finished_head: Address[Job]
    finished_tail: Address[Job]
    direct: int  # 1 while the job of a direct call has no operation
    closed: int
    failure: int
    fault_buffer: int  # the receive buffer with the response that ``failure`` is about
    fault_length: int  # its length
    fault_came: int  # the invalid status or length
    fault_wanted: int  # the expected value


QUEUE = dtype_of(Queue)

FREE_CREDIT = -1
"""The command id of a free credit."""

CREDIT_BITS = 8
"""The low bits of a command id that hold its credit; the others hold a sequence number."""

assert MAX_QUEUE_DEPTH <= 1 << CREDIT_BITS


class Failure(IntEnum):
    """The reasons for which a connection fails."""

    NONE = 0
    COMPLETION = 1
    """A work request failed."""
    NIC = 2
    """A function of the NIC failed: see ``Device.take_fault``."""
    POST = 3
    """Commands could not be posted."""
    MALFORMED = 4
    """Not a response."""
    FOREIGN = 5
    """The response belongs to another session, or to another start of the agent."""
    NOT_IN_FLIGHT = 6
    OTHER_OPCODE = 7
    WRONG_COUNT = 8
    UNKNOWN_KEY_STATUS = 9
    TOO_LONG = 10
    """The agent reports more bytes than the buffer has."""
    OVERMATCHED = 11


class Left(IntEnum):
    """The reasons for which ``run_until`` returns."""

    DONE = 0
    """A job has finished."""
    FAILED = 1
    IDLE = 2
    """There is nothing to do but to sleep."""
    ASKED = 3
    """Another thread wants the queue or the device, or the time is over."""
    CANNOT_SLEEP = 4
    """Sleeping failed: see ``Device.take_fault``."""
    DECLINED = 5
    """A direct call has sent nothing."""
