"""The records of a bridge, which only the server sees."""

from __future__ import annotations

from enum import IntEnum

from emulator.ibverbs.layout import CqPage
from emulator.roce.state import Nic
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, Function, dtype_of

MAX_CONTEXTS = 1024
MAX_VECTORS = 256
SMALL_BYTES = 64
"""A write up to this size may come from scratch memory, which the next packet reuses."""
WINDOW_BYTES = 4096
"""The aligned range that an atomic reads for itself and its neighbours; no page is smaller."""


class LoginKind(IntEnum):
    """The logins that mlx5dv offers for wrapped keys."""

    NONE = 0
    SESSION = 1
    """That of ``mlx5dv_crypto_login``."""
    OBJECT = 2
    """That of ``mlx5dv_crypto_login_create``."""


class Bridge:
    """State of the bridge between programs and one NIC."""

    nic: int  # this and the next three fields come from VerbCalls
    nic_progress: Address[Function]
    nic_sleep: Address[Function]
    wanted: Address[int]
    engine: Address[Nic]
    link_context: int  # this and the next two fields come from LinkCalls
    link_send: Address[Function]
    link_receive: Address[Function]
    page: Address[bytes]  # the DEVICE_PAGE
    doorbell_fd: int
    contexts: Address[Context]  # entry 0 stays empty
    context_high: int
    cqs: Address[SharedCq]
    cq_high: int
    queues: Address[WorkQueue]
    srq_high: int
    requests: int  # those taken so far
    obey: Address[Function]  # as ``NicSanitizer.obey_address``, or NULL
    has_fault: int  # 1 from a failed copy until Python has given that context up
    stage: Address[bytes]  # STAGE_BYTES that were read ahead
    staged_from: int  # foreign address of the first unused byte there
    staged_at: Address[bytes]
    staged_bytes: int
    vectors: Address[Vector]  # the local pieces of the pending writes
    vector_count: int
    ranges: Address[Vector]  # their places in the program, in order
    range_count: int
    pending_end: int  # foreign address that follows the last of those places
    pending_bytes: int
    smalls: Address[bytes]  # SMALL_BYTES for each vector
    window: Address[bytes]  # WINDOW_BYTES
    window_from: int  # foreign address of those bytes, or 0
    owed_sleeps: int  # as a ``Spinner``


BRIDGE = dtype_of(Bridge)


class Context:
    """A program's open device."""

    page: Address[bytes]  # the CONTEXT_PAGE; 0 marks a free entry
    head: int
    tail: int
    pid: int
    memory_fd: int  # /proc/PID/mem, or -1
    bounce_fd: int  # -1 if the server copies by itself
    error: int  # errno of the first failed copy
    error_address: int


CONTEXT = dtype_of(Context)


class SharedCq:
    """The last two fields are the requests that a notification has answered."""

    page: Address[CqPage]
    channel_fd: int
    published: int
    arms: int
    solicited_arms: int


SHARED_CQ = dtype_of(SharedCq)


class WorkQueue:
    """A send, receive or shared receive queue."""

    owner: int
    taken: int


WORK_QUEUE = dtype_of(WorkQueue)


class Vector:
    """A ``struct iovec``."""

    start: Address[bytes]
    length: int


VECTOR = dtype_of(Vector)

bridge_at = accessor(Bridge)
context_at = accessor(Context)
shared_cq_at = accessor(SharedCq)
work_queue_at = accessor(WorkQueue)
vector_at = accessor(Vector)
