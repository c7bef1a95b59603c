"""The frame header, and the state that Python and kernels share. See docs/internals/tcp.md."""

from __future__ import annotations

from enum import IntEnum

from kvlane.kernels.native.rawmem import accessor, int_record, record_accessor
from kvlane.kernels.native.records import Address, dtype_of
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
    kind: int
    wants_ack: int
    length: int  # the message's bytes from this frame on
    address: Address[bytes]
    key: int
    immediate: int  # of a NAK: the WcStatus
    received: int  # the number of requests that the sender has taken in
    payload_sum: int
    header_sum: int


HEADER = dtype_of(Header)
HEADER_BYTES = HEADER.itemsize
SUMMED_BYTES = HEADER_BYTES - 8


class Range:
    """A region, or the rest of a peer's READ."""

    address: Address[bytes]
    length: int
    key: int
    access: int


RANGE = dtype_of(Range)


class Part:
    """A ``struct iovec``."""

    address: Address[Header]
    length: int


PART = dtype_of(Part)

COUNTERS = (
    "tcp_rx_bytes",
    "tcp_tx_bytes",
    "tcp_checksum_errors",
    "tcp_frame_errors",
    "tcp_remote_access_errors",
    "tcp_tls_errors",
    "tcp_timeouts",
)
TLS_FUNCTIONS = (
    "SSL_do_handshake",
    "SSL_read",
    "SSL_write",
    "SSL_get_error",
    "SSL_key_update",
    "ERR_clear_error",
    "BIO_nread0",
    "BIO_nread",
    "BIO_nwrite0",
    "BIO_nwrite",
)
DEVICE = int_record(
    "wanted",
    "sleepers",
    "kick_fd",
    "waiters",  # the threads in ``Device.wait``
    "waiters_fd",
    "has_rung",
    "is_closed",
    "fault",
    "now",
    "scratch",
    "regions",
    "cqs",  # the handle of each open completion queue, by its low bits
    "qps",  # the address of each open queue pair, by its handle's low bits
    "qp_rows",  # the length of that table's used part
    "polled_row",
    "descriptors",
    *TLS_FUNCTIONS,
    *COUNTERS,
)


class QueuePair:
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
    tls: int  # OpenSSL's SSL, or 0
    ciphertext: int  # its BIO towards the socket
    keyed_bytes: int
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
    # The incoming frame
    next_header: Address[Header]
    filled_bytes: int
    header: Address[Header]
    target: Address[bytes]
    target_key: int
    left_bytes: int
    payload_sum: int
    is_summed: int


QUEUE_PAIR = dtype_of(QueuePair)

device_at = record_accessor(DEVICE)
qp_at = accessor(QueuePair)
header_at = accessor(Header)
range_at = accessor(Range)
part_at = accessor(Part)
send_at = accessor(SendWr)
receive_at = accessor(RecvWr)
completion_at = accessor(Wc)
