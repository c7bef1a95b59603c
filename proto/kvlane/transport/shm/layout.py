"""Memory layouts of the shm device: the shared board and channel, and the private records.

All fields are 64-bit integers. A word that a peer can write is read once and then validated.
"""

from __future__ import annotations

from enum import IntEnum, IntFlag

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.native._active_set_kernels import ActiveSet
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, Function, dtype_of, field
from kvlane.transport.shm._channel_kernels import Channels
from kvlane.transport.verbs.records import RecvWr, SendWr, Wc

PAGE_BYTES = 4096
CACHE_LINE_BYTES = 64

# Shared: the board of a device, which only its owner can write.

BOARD_MAGIC = 0x6B76_6C61_6E65_0002
BOARD_SLEEPING = 8
"""Offset of the word ``sleep number << SLEEPING_BITS | Sleeping``."""
SLEEPING_BITS = 2
BOARD_REGIONS = 64
REGION_CAPACITY = 1 << 16
REGION_INDEX_MASK = REGION_CAPACITY - 1
"""A key is the index of its region, with random bits above."""
NO_MAP = -1
HIDDEN_BOARD = 0
"""The board address in a revocable device's CONNECT. The probe at it fails, so peers bounce."""


class Region:
    """A registered range of memory, as its owner's board shows it."""

    key: int  # 0 if unused; written last and cleared first
    addr: int  # in the owner's process
    length: int
    access: int  # AccessFlags
    map_id: int  # shared memory that it lies in, or NO_MAP
    map_offset: int
    _spare: NDArray[np.int64] = field(("i8", 2))


REGION = dtype_of(Region)
REGION_MAP_ID = 32
"""Offset of ``map_id``."""
BOARD_BYTES = BOARD_REGIONS + REGION_CAPACITY * REGION.itemsize
assert REGION.itemsize == CACHE_LINE_BYTES

# Shared: the channel into a queue pair. Both ends write, each its own cache lines.

CHANNEL_TAIL = 0
"""Written by the sender: bytes ever put into the ring."""
CHANNEL_SENDER_FAILED = 8
"""Written by the sender: 1 when its queue pair is in error."""
CHANNEL_ACTIVE = 64
"""Written by the sender: odd while it copies to or from the receiver's memory."""
CHANNEL_HEAD = 128
"""Written by the receiver: bytes ever taken out of the ring."""
CHANNEL_VERDICT = 136
"""Written by the receiver: the ``WcStatus`` that the sender's oldest request ends with; 0: open."""
CHANNEL_RING = PAGE_BYTES
RING_BYTES = 256 << 10
CHANNEL_LANDING = CHANNEL_RING + RING_BYTES
"""Written by the sender: the bytes that the receiver requested with ``FragmentKind.GET``."""
LANDING_BYTES = 256 << 10
LANDING_SLOTS = 8
"""GETs under way to a revocable peer. Any other gets one at a time, for the whole area."""
CHANNEL_BYTES = CHANNEL_LANDING + LANDING_BYTES

RING_HEADER_BYTES = 32
"""Kind, length of the message, length of this fragment, immediate data."""
FRAGMENT_BYTES = 64 << 10


class FragmentKind(IntEnum):
    """Kinds of bounce fragments. Address and key replace message length and immediate data."""

    PUT = 0x100
    """Bytes for the receiver's memory."""
    GET = 0x101
    """The number of bytes that the receiver must copy to the landing area. An optional second word
    is their offset in it."""


class Sleeping(IntEnum):
    """The events that should wake a device."""

    AWAKE = 0
    FOR_ANYTHING = 1
    FOR_MESSAGES = 2
    """Do not wake the device merely because a peer took a message from the ring."""


class News(IntFlag):
    """Events that a queue pair's peer has not been notified of."""

    NONE = 0
    TAKEN = 1
    """The peer's messages were taken from the ring."""
    MESSAGE = 2
    """The peer has a fragment, a bounce result or an error to handle."""


# Private: the records that only this device's kernels use.

MAX_MESSAGE_BYTES = 1 << 31
CHUNK_BYTES = 256 << 10
"""Bytes copied between two checks of the key."""
assert CHUNK_BYTES <= LANDING_BYTES
QUANTUM_BYTES = 256 << 10
"""Bytes that one queue pair moves before the next has its turn."""
PROGRESS_BYTES = 512 << 10
"""Bytes moved before ``progress`` returns, so that the caller can poll."""
REQUEST_COST_BYTES = 128
"""Fixed cost that each step of a request adds to the quantum."""
ATTEND_EVERY = 64
"""Calls of ``progress`` between two checks of the control socket."""
IDLE_TURNS = 256
"""A queue pair gets no more turns after so many without work."""
LOOKS_A_TURN, BYTES_A_LOOK = 16, 1024
"""A turn looks for messages in so many rings, and in one more for so many bytes that have moved."""

QUEUE_CAPACITY = 1 << 12
QUEUE_INDEX_MASK = QUEUE_CAPACITY - 1
"""A handle is the index of its queue, with its generation above."""
PEER_CAPACITY = QUEUE_CAPACITY
MAP_CAPACITY = 1 << 12
MAX_OFFERS = 4
"""CONNECT messages kept for a queue pair that has not chosen its peer yet."""
MAX_WAITING_MESSAGES = MAP_CAPACITY + QUEUE_CAPACITY
"""Backlog per peer: one MAP for every allocation and one CONNECT for every queue pair."""
MESSAGES_PER_TURN = 256
"""Control messages handled per call of ``attend``."""


class Context:
    """The state of one device. Its counters begin at ``tx_bytes``."""

    live_count: int
    live: Address[int]  # the indices of open queue pairs
    look_at: int  # position in ``live`` of the last queue pair whose ring was looked at
    active: Address[ActiveSet]  # the indices that get turns
    cursor: int  # position in ``active`` of the last queue pair that was served
    qps: Address[Qp]
    cqs: Address[Cq]
    cq_count: int  # entries of cqs that were ever used
    peers: Address[Peer]
    board: Address[bytes]
    pid: int
    reaches_itself: int  # 1: process_vm_readv and writev are permitted on this process
    channels: Address[Channels]
    closed: int
    ticks: int  # calls of progress
    posted_bytes: int  # carried out by posts since the last progress
    attend: Address[Function]  # handles control messages and deaths
    attend_due: int
    forbids_python: int  # the argument of the last ``progress``
    attend_fd: int  # epoll of the control socket and of peers' pidfds
    unattached: int  # connected queue pairs that wait for their peer
    backlog_due_ns: int  # when to retry queued control messages; 0 if none
    has_fault: int  # 1: an exception from ``attend`` awaits ``take_fault``
    remarks: int  # 1: a warning about bouncing must be logged
    bell_fd: int
    kick_fd: int  # eventfd that wakes sleepers of this process
    sleepers: int
    wanted: Address[int]  # the count of threads that wait for the lock
    scratch: Address[int]  # SCRATCH_WORDS words
    fault: int  # Fault
    tx_bytes: int
    rx_bytes: int
    tx_messages: int
    rx_messages: int
    rdma_writes: int
    rdma_reads: int
    bounced_bytes: int  # part of tx_bytes and rx_bytes, counted by the requester
    bells_rung: int
    sleeps: int
    sleep_number: int  # serial number of the current or last sleep
    offers_refused: int  # CONNECTs that this device refused
    connects_refused: int  # this device's CONNECTs that a peer refused
    messages_dropped: int  # invalid messages, and those that lost their descriptors


CONTEXT = dtype_of(Context)
_CONTEXT_FIELDS = tuple(CONTEXT.names or ())
COUNTERS = _CONTEXT_FIELDS[_CONTEXT_FIELDS.index("tx_bytes") :]
SCRATCH_WORDS = 32


class Qp:
    """A queue pair. Positions in its queues and rings only count up."""

    state: int  # QpState
    attached: int
    inbound: Address[bytes]  # the own channel
    outbound: Address[bytes]  # the peer's
    rx_head: int
    rq_head: int
    rq_tail: int
    sq_done: int  # requests before this have ended
    sq_next: int  # the next to carry out
    sq_tail: int  # the next to post
    number: int
    cq: int
    peer: int
    remote_number: int
    tx_head: int  # last validated head of the peer's ring
    tx_tail: int
    put_end: int  # the peer's head when it has carried out every PUT; 0: it has
    get_end: int  # the peer's head when it has carried out the oldest GET; 0: none
    gets_asked: int
    gets_collected: int
    ask_next: int  # the request that the next GET belongs to
    ask_offset: int  # bytes of that request that have been asked for
    awaited_map: int  # 1 + ID of the last mapping that a request waited for
    active: int
    news: int  # News
    halted: int  # 1: a request has failed; none after it is carried out
    sq_offset: int  # bytes of request sq_next that are done
    sq: Address[SendEntry]
    sq_depth: int
    rq: Address[RecvWr]
    rq_depth: int
    rx_offset: int  # bytes of the message under way that have come
    rx_total: int  # its length; NO_MESSAGE between messages
    rx_kind: int
    rx_imm: int


QP = dtype_of(Qp)
NO_MESSAGE = -1


class Cq:
    """A completion queue."""

    handle: int  # 0: closed
    ring: Address[Wc]
    depth: int
    head: int
    tail: int


CQ = dtype_of(Cq)


class Peer:
    """Another device, with which queue pairs are connected."""

    board: Address[bytes]  # NULL if unused
    pid: int
    maps: Address[Map]  # MAP_CAPACITY records
    pidfd: int
    why_not_reached: int  # errno of process_vm_readv; 0: its memory is reached
    is_revocable: int  # 1: the peer wants its memory bounced
    is_bounced: int  # 1: the warning is due; 2: it was logged
    bell_address: Address[bytes]  # its bell's sockaddr_un
    bell_address_bytes: int
    rung_for: int  # number of the peer's last sleep for which its bell was rung


PEER = dtype_of(Peer)


class Map:
    """Memory of a peer as this process has mapped it."""

    address: Address[bytes]  # NULL if it is not mapped
    length: int


MAP = dtype_of(Map)


class SendEntry(SendWr):
    """A posted request."""

    ring_end: int  # it is done when the peer's head reaches this; 0 for at once
    status: int  # WcStatus


SEND_ENTRY = dtype_of(SendEntry)

context_at = accessor(Context)
qp_at = accessor(Qp)
cq_at = accessor(Cq)
peer_at = accessor(Peer)
map_at = accessor(Map)
region_at = accessor(Region)
send_entry_at = accessor(SendEntry)
send_wr_at = accessor(SendWr)
recv_at = accessor(RecvWr)
wc_at = accessor(Wc)
