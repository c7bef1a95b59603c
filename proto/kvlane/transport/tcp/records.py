"""The frame header, and the state that Python and kernels share. See docs/internals/tcp.md."""

from __future__ import annotations

from enum import IntEnum

import numpy as np

from kvlane.kernels._header_kernels import Descriptor
from kvlane.kernels.native._active_set_kernels import ActiveSet
from kvlane.kernels.native.rawmem import accessor, array_accessor
from kvlane.kernels.native.records import Address, Function, dtype_of
from kvlane.transport.verbs.records import RecvWr, SendWr, Wc

MAX_MESSAGE_BYTES = 1 << 31
BATCH_PARTS = 128
"""The headers and payloads of one system call."""


class FrameKind(IntEnum):
    """The kinds of frame. Requests have the numbers of ``WrOpcode``."""

    WRITE = 0
    WRITE_WITH_IMM = 1
    SEND = 2
    SEND_WITH_IMM = 3
    READ = 4
    READ_RESPONSE = 5
    ACK = 6
    NAK = 7
    PUSH = 8


class Phase(IntEnum):
    """The phases of a queue pair's connection, in their order."""

    AWAITED = 0
    HANDSHAKE = 1
    OPEN = 2
    ENDED = 3


class Fault(IntEnum):
    """The reasons for which a verb is refused."""

    QP_CLOSED = 1
    CQ_CLOSED = 2
    NOT_CONNECTED = 3
    BAD_REQUEST = 4


class Header:
    """The start of each frame."""

    kind: int
    wants_ack: int
    length: int  # the message's bytes from this frame on
    address: int  # in the responder's memory
    key: int
    immediate: int  # of a NAK: the WcStatus
    received: int  # the number of requests that the sender has taken in
    payload_sum: int
    header_sum: int


HEADER = dtype_of(Header)
HEADER_BYTES = HEADER.itemsize
SUMMED_BYTES = HEADER_BYTES - 8


class Range:
    """A region, a mapping of the window, or the rest of a peer's READ."""

    address: Address[bytes]
    length: int
    key: int
    access: int


RANGE = dtype_of(Range)


class Part:
    """A ``struct iovec``."""

    address: Address[bytes]
    length: int


PART = dtype_of(Part)


class Push:
    """The start of a buffer with the pushed payload of one command. Pieces follow."""

    capsule: Address[bytes]  # the receive buffer that holds the command
    older: Address[Push]  # or NULL
    next_piece: int  # the offset at which the search for a READ begins
    end: int


PUSH_BYTES = dtype_of(Push).itemsize


class Piece:
    """One PUSH frame. Its payload follows."""

    address: int  # in the host's memory
    length: int
    key: int
    payload_sum: int


PIECE_BYTES = dtype_of(Piece).itemsize


class Ssl:
    """OpenSSL's ``SSL``, which only its functions reach."""


class Bio:
    """OpenSSL's ``BIO``, which only its functions reach."""


class Device:
    """The state that a device's queue pairs share."""

    wanted: Address[int]
    sleepers: int
    kick_fd: int
    waiters: int  # the threads in ``Device.wait``
    waiters_fd: int
    has_rung: int
    is_closed: int
    fault: int
    now: int
    scratch: Address[int]
    buffers: Address[bytes]
    borrowers: Address[int]  # for each buffer, the handle of a queue pair or 0
    regions: Address[Range]
    window_key: int  # or 0
    mappings: Address[Range]  # the window's
    mapping_rows: int
    cqs: Address[int]  # the handle of each open completion queue, by its low bits
    qps: Address[int]  # the address of each open queue pair, by its handle's low bits
    qp_rows: int  # the length of that table's part that was ever used
    active: Address[ActiveSet]  # the rows that get turns
    epoll_fd: int  # watches the sockets of the others
    is_polled: int  # 1 = a sleep has found ready sockets for the next turn
    sweep_at: int  # the time of the next look at all queue pairs
    polled_row: int
    descriptors: Address[int]
    # OpenSSL's functions
    SSL_do_handshake: Address[Function]
    SSL_read: Address[Function]
    SSL_write: Address[Function]
    SSL_get_error: Address[Function]
    SSL_key_update: Address[Function]
    ERR_clear_error: Address[Function]
    BIO_nread0: Address[Function]
    BIO_nread: Address[Function]
    BIO_nwrite0: Address[Function]
    BIO_nwrite: Address[Function]
    # Counters
    tcp_rx_bytes: int
    tcp_tx_bytes: int
    tcp_checksum_errors: int
    tcp_frame_errors: int
    tcp_remote_access_errors: int
    tcp_tls_errors: int
    tcp_timeouts: int


DEVICE = dtype_of(Device)
TLS_FUNCTIONS = tuple(name for name in DEVICE.names or () if name[0].isupper())
COUNTERS = tuple(name for name in DEVICE.names or () if name.startswith("tcp_"))


class QueuePair:
    """One connection, with its queues and the frames that are under way."""

    handle: int
    cq: int
    state: int
    status: int  # the WcStatus that has ended it
    patience_ns: int
    moved_at: int
    framed_at: int
    # The connection
    phase: int
    fd: int
    is_readable: int
    is_writable: int
    seen_events: int  # those that it awaited at its last parking or sweep
    tls: Address[Ssl]  # or NULL
    ciphertext: Address[Bio]  # towards the socket
    keyed_bytes: int
    # The host's end, with an agent that takes pushes
    pushes: int
    commands: int  # the SENDs that have begun
    has_planned: int  # 1 = the next SEND is counted, and its push is under way
    next_descriptor: Address[Descriptor]
    left_descriptors: int
    # The agent's end, with such a host
    completes_when_sent: int  # 1 = a request counts as acknowledged once it is framed
    open_push: Address[Push]  # its command has yet to come; or NULL
    newest_push: Address[Push]  # or NULL
    push_count: int
    # The send queue: retired <= done <= acked <= framed <= posted, and sent <= framed
    sends: Address[SendWr]
    send_depth: int
    posted: int
    framed: int
    framed_bytes: int
    sent: int
    acked: int
    done: int
    retired: int
    awaited_reads: int
    read_bytes: int
    # The receive queue, and the completion of each entry
    receives: Address[RecvWr]
    arrivals: Address[Wc]
    receive_depth: int
    receives_posted: int
    receives_done: int
    receives_retired: int
    # The peer's requests
    received: int
    message_bytes: int
    message_kind: int
    owes_ack: int
    reads: Address[Range]
    reads_head: int
    reads_tail: int
    # The outgoing batch
    headers: Address[Header]
    parts: Address[Part]
    part_keys: Address[int]
    part_count: int
    next_part: int
    batch_bytes: int
    has_begun: int
    outbox: Address[bytes]  # a borrowed buffer with a copy of the first parts, or NULL
    is_held: int  # 1 = the batch waits one turn for a response
    # The incoming frame
    next_header: Address[Header]
    filled_bytes: int
    header: Address[Header]
    target: Address[bytes]
    target_key: int  # 0 = the target is a buffer of the device
    left_bytes: int
    payload_sum: int
    is_summed: int
    mean_frame_bytes: int  # the payload of the latest frames that move blocks
    inbox: Address[bytes]  # a borrowed buffer with the bytes after ``next_header``, or NULL
    inbox_start: int
    inbox_end: int


QUEUE_PAIR = dtype_of(QueuePair)

device_at = accessor(Device)
qp_at = accessor(QueuePair)
header_at = accessor(Header)
range_at = accessor(Range)
part_at = accessor(Part)
send_at = accessor(SendWr)
receive_at = accessor(RecvWr)
completion_at = accessor(Wc)
push_at = accessor(Push)
piece_at = accessor(Piece)
sums_at = array_accessor(np.dtype(np.uint32))
