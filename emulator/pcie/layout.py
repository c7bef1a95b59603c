"""Memory layouts of the pcie device: the shared board and channel, and the private records.

All fields are 64-bit integers. A word that a peer can write is read once and then validated.
"""

from __future__ import annotations

from enum import IntEnum, IntFlag

import numpy as np

from kvlane.kernels.native.rawmem import record_accessor
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, WC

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

REGION = np.dtype(
    [
        ("key", "i8"),  # 0 if unused; written last and cleared first
        ("addr", "i8"),  # in the owner's process
        ("length", "i8"),
        ("access", "i8"),  # AccessFlags
        ("map_id", "i8"),  # shared memory that it lies in, or NO_MAP
        ("map_offset", "i8"),
        ("_spare", "i8", 2),
    ]
)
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

QUEUE_CAPACITY = 1 << 12
QUEUE_INDEX_MASK = QUEUE_CAPACITY - 1
"""A handle is the index of its queue, with its generation above."""
PEER_CAPACITY = 1 << 10
MAP_CAPACITY = 1 << 12
MAX_OFFERS = 4
"""CONNECT messages kept for a queue pair that has not chosen its peer yet."""
MAX_WAITING_MESSAGES = MAP_CAPACITY + QUEUE_CAPACITY
"""Backlog per peer: one MAP for every allocation and one CONNECT for every queue pair."""
MESSAGES_PER_TURN = 256
"""Control messages handled per call of ``attend``."""

CONTEXT = np.dtype(
    [
        ("live_count", "i8"),
        ("live", "i8"),  # address of the indices of open queue pairs
        ("cursor", "i8"),  # position in ``live`` of the next queue pair to serve
        ("qps", "i8"),
        ("cqs", "i8"),
        ("cq_count", "i8"),  # entries of cqs that were ever used
        ("peers", "i8"),
        ("board", "i8"),
        ("pid", "i8"),
        ("reaches_itself", "i8"),  # 1: process_vm_readv and writev are permitted on this process
        ("channels", "i8"),  # address of the DMA channels' record
        ("closed", "i8"),
        ("ticks", "i8"),  # calls of progress
        ("posted_bytes", "i8"),  # carried out by posts since the last progress
        ("attend", "i8"),  # function that handles control messages and deaths
        ("attend_due", "i8"),
        ("forbids_python", "i8"),  # the argument of the last ``progress``
        ("attend_fd", "i8"),  # epoll of the control socket and of peers' pidfds
        ("unattached", "i8"),  # connected queue pairs that wait for their peer
        ("backlog_due_ns", "i8"),  # when to retry queued control messages; 0 if none
        ("has_fault", "i8"),  # 1: an exception from ``attend`` awaits ``take_fault``
        ("remarks", "i8"),  # 1: a warning about bouncing must be logged
        ("bell_fd", "i8"),
        ("kick_fd", "i8"),  # eventfd that wakes sleepers of this process
        ("sleepers", "i8"),
        ("wanted", "i8"),  # address of the count of threads that wait for the lock
        ("scratch", "i8"),  # address of SCRATCH_WORDS words
        ("fault", "i8"),  # Fault
        ("tx_bytes", "i8"),
        ("rx_bytes", "i8"),
        ("tx_messages", "i8"),
        ("rx_messages", "i8"),
        ("rdma_writes", "i8"),
        ("rdma_reads", "i8"),
        ("bounced_bytes", "i8"),  # part of tx_bytes and rx_bytes, counted by the requester
        ("bells_rung", "i8"),
        ("sleeps", "i8"),
        ("sleep_number", "i8"),  # serial number of the current or last sleep
        ("offers_refused", "i8"),  # CONNECTs that this device refused
        ("connects_refused", "i8"),  # this device's CONNECTs that a peer refused
        ("messages_dropped", "i8"),  # invalid messages, and those that lost their descriptors
    ]
)
_CONTEXT_FIELDS = tuple(CONTEXT.names or ())
COUNTERS = _CONTEXT_FIELDS[_CONTEXT_FIELDS.index("tx_bytes") :]
SCRATCH_WORDS = 32

QP = np.dtype(
    [
        ("state", "i8"),  # QpState
        ("attached", "i8"),
        ("inbound", "i8"),  # address of the own channel
        ("outbound", "i8"),  # address of the peer's
        ("rx_head", "i8"),
        ("rq_head", "i8"),
        ("rq_tail", "i8"),
        ("sq_done", "i8"),  # requests before this have ended
        ("sq_next", "i8"),  # the next to carry out
        ("sq_tail", "i8"),  # the next to post
        ("number", "i8"),
        ("cq", "i8"),
        ("peer", "i8"),
        ("remote_number", "i8"),
        ("tx_head", "i8"),  # last validated head of the peer's ring
        ("tx_tail", "i8"),
        ("put_end", "i8"),  # the peer's head when it has carried out every PUT; 0: it has
        ("get_end", "i8"),  # the peer's head when it has carried out the oldest GET; 0: none
        ("gets_asked", "i8"),
        ("gets_collected", "i8"),
        ("ask_next", "i8"),  # the request that the next GET belongs to
        ("ask_offset", "i8"),  # bytes of that request that have been asked for
        ("awaited_map", "i8"),  # 1 + ID of the last mapping that a request waited for
        ("active", "i8"),
        ("news", "i8"),  # News
        ("halted", "i8"),  # 1: a request has failed; none after it is carried out
        ("sq_offset", "i8"),  # bytes of request sq_next that are done
        ("sq", "i8"),
        ("sq_depth", "i8"),
        ("rq", "i8"),
        ("rq_depth", "i8"),
        ("rx_offset", "i8"),  # bytes of the message under way that have come
        ("rx_total", "i8"),  # its length; NO_MESSAGE between messages
        ("rx_kind", "i8"),
        ("rx_imm", "i8"),
    ]
)
NO_MESSAGE = -1

CQ = np.dtype(
    [
        ("handle", "i8"),  # 0: closed
        ("ring", "i8"),
        ("depth", "i8"),
        ("head", "i8"),
        ("tail", "i8"),
    ]
)

PEER = np.dtype(
    [
        ("board", "i8"),  # 0 if unused
        ("pid", "i8"),
        ("maps", "i8"),  # address of MAP_CAPACITY records of MAP
        ("pidfd", "i8"),
        ("why_not_reached", "i8"),  # errno of process_vm_readv; 0: its memory is reached
        ("is_revocable", "i8"),  # 1: the peer wants its memory bounced
        ("is_bounced", "i8"),  # 1: the warning is due; 2: it was logged
        ("bell_address", "i8"),  # address of its bell's sockaddr_un
        ("bell_address_bytes", "i8"),
        ("rung_for", "i8"),  # number of the peer's last sleep for which its bell was rung
    ]
)

MAP = np.dtype([("address", "i8"), ("length", "i8")])
"""Memory of a peer as this process has mapped it."""

SEND_ENTRY = np.dtype([*SEND_WR.descr, ("ring_end", "i8"), ("status", "i8")])
"""A posted request. It is done when the peer's head reaches ``ring_end``; 0 for at once."""

context_at = record_accessor(CONTEXT)
qp_at = record_accessor(QP)
cq_at = record_accessor(CQ)
peer_at = record_accessor(PEER)
map_at = record_accessor(MAP)
region_at = record_accessor(REGION)
send_entry_at = record_accessor(SEND_ENTRY)
send_wr_at = record_accessor(SEND_WR)
recv_at = record_accessor(RECV_WR)
wc_at = record_accessor(WC)
