"""The records of the command queue's kernels: jobs, credits and the queue.

A job is a batch of commands with one opcode. ``next_job`` links it into at most one list: the
waiting list until all its commands are sent, the finished list once all are answered.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any

import numpy as np

from kvlane.kernels.native.records import Address, dtype_of
from kvlane.limits import MAX_QUEUE_DEPTH
from kvlane.transport.tcp.records import QueuePair, Range
from kvlane.transport.verbs.records import RecvWr, SendWr, Wc


class Job:
    """A batch of commands. Results of unanswered commands stay untouched."""

    opcode: int
    command_flags: int  # not "flags", which numpy arrays have already
    part_offset: int  # the start of each part of a RETRIEVE with PART; a STORE's patience
    keys: Address[bytes]
    addrs: Address[int]  # the blocks' addresses; NULL for opcodes that move no blocks
    rkeys: Address[int]  # the blocks' remote keys
    lengths: Address[int]  # the blocks' lengths
    checksums: Address[np.uint32]  # or NULL
    tokens: Address[np.uint32]  # the blocks' positions plus 1, or NULL
    step: Address[bytes]  # the part_offset bytes that follow a RETRIEVE's descriptors, or NULL
    results: Address[Any]  # JobKeys.results
    spans: Address[int]  # JobKeys.spans
    span_count: int
    next_span: int  # first span that is not sent
    open_spans: int  # number of unsent spans and unanswered commands
    refusal: int  # the first CommandStatus that is not OK
    trace_ids: Address[bytes]  # the header's TRACE_BYTES, or NULL
    call_keys: Address[bytes]  # all keys of a STORE that may have several jobs, or NULL
    call_key_count: int
    linked: int  # 1 once it has been given to a queue
    next_job: Address[Job]  # the next job in the same list


JOB = dtype_of(Job)


class Single(Job):
    """A reusable job with the keys of one capsule, and all that a direct call needs."""

    key_count: int
    buffers: Address[int]  # the addresses of the caller's buffers
    named_addrs: Address[int]  # the value of ``addrs`` for a job that moves blocks
    staged_bytes: int  # used from the start of staging
    staging: Address[bytes]
    staging_rkey: int
    staging_bytes: int
    piece_bytes: int  # the least staged bytes of a piece of a STORE; 0 = a STORE stays whole
    block_bytes: int  # the namespace's, or 0
    # The rows of an OFFLOAD over two arrays
    first_source: Address[bytes]
    source_step: int
    source_bytes: int  # 0 = Python has listed the buffers
    first_target: Address[bytes]
    target_step: int
    target_bytes: int
    long_stay_ns: int  # replaces stay_ns for a large OFFLOAD
    # The arguments of run_until
    queue: Address[Queue]
    spin_ns: int
    stay_ns: int
    wake_fd: int


SINGLE = dtype_of(Single)

MOST_PIECES = 8
"""The commands of a direct STORE, which overlap its copies with its transfers."""


class Credit:
    """A credit, with its send buffer."""

    command_id: int  # or FREE_CREDIT
    job: Address[Job]  # NULL once the response has come, and in a free credit
    span: int
    start: int  # the command's first key in the job; a span may be cut into several commands
    stop: int
    sent: int  # 1 once the SEND has completed
    capsule_bytes: int
    qp: int  # or NO_FLOW; a lower number while the agent ends its lost flow
    room_bytes: int  # of a large command's blocks, else 0


CREDIT = dtype_of(Credit)


NO_FLOW = -1
"""Marks a command whose flow has ended at both ends, and that must be sent again."""


class Flow:
    """One of a queue's queue pairs."""

    qp: int
    qp_num: int  # in its completions
    has_failed: int
    receive_memory: Address[bytes]
    receives: Address[RecvWr]  # one for each buffer


FLOW = dtype_of(Flow)


class Relay:
    """The state of a flow's thread. It has ``depth`` buffers for commands, then for responses."""

    verbs: Address[int]  # words of its device's ``VerbCalls``
    cq: int
    inner: int  # the queue pair towards the command queue
    outer: Address[QueuePair]  # and that towards the agent
    depth: int
    sends: Address[SendWr]  # a prepared one for each buffer
    receives: Address[RecvWr]
    completions: Address[Wc]
    mappings: Address[Range]  # of its device's window
    queue_mappings: Address[Range]


RELAY = dtype_of(Relay)


class SpreadRule:
    """The choice between two ways for large commands: one flow, or all. It begins as zeros."""

    spreads: int  # 1 for all flows
    open_bytes: int  # the room of the large commands in flight
    counted_until_ns: int
    sample_bytes: int  # moved in the unfinished sample
    sample_ns: int  # its time with commands in flight
    samples: int  # since the way has changed
    recent_bytes: int  # the sum of those samples, in which old ones fade
    recent_ns: int
    stay_samples: int  # until the other way is tried; 0 = FIRST_STAY_SAMPLES
    other_stay_samples: int
    other_bytes_per_ms: int  # when the other way was left; 0 = never tried


SPREAD_RULE = dtype_of(SpreadRule)

MOST_SPREAD_KEYS = 1 << 16
"""A STORE of more keys takes one flow, because each command would search them for repetitions."""


class Queue:
    """The state of one connection's queue."""

    cq: int
    qp: int  # of the first flow
    session: int
    boot_low: int
    boot_high: int
    depth: int
    receive_depth: int
    send_memory: Address[bytes]  # a capsule for each credit
    sends: Address[SendWr]  # a prepared one for each credit
    outgoing: Address[SendWr]  # to post at once
    incoming: Address[RecvWr]  # to post at once
    completions: Address[Wc]
    credits: Address[Credit]
    free: Address[int]  # the free credits, a stack
    interrupt: Address[int]  # a word that other threads set to 1 to end run_until
    clock: Address[int]  # words for the clock
    verbs: Address[int]  # words of the device's ``VerbCalls``
    window_key: int  # or 0 on a device without a window
    mappings: Address[Range]  # the window's
    flows: Address[int]  # the address of each, oldest first
    flow_count: int
    may_spread: int  # 1 if the agent offers further flows
    always_spreads: int  # 1 if the rules are ignored
    has_spread: int  # 1 if the last large command has taken further flows
    may_open_flows: int  # 1 while ``Flows.look`` would open one
    wants_flows: int
    needs_look: int  # 1 ends run_until, for ``Flows.look``
    has_orphans: int  # 1 if a credit has NO_FLOW
    store_rule: Address[SpreadRule]
    retrieve_rule: Address[SpreadRule]
    hashes: Address[int]  # two words for each of MOST_SPREAD_KEYS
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
    fault_qp: int  # its flow
    fault_length: int  # its length
    fault_came: int  # the invalid status or length
    fault_wanted: int  # the expected value
    owed_sleeps: int  # as a ``Spinner``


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
