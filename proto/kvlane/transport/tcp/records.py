"""The frame header, and the state that Python and kernels share. See docs/internals/tcp.md."""

from __future__ import annotations

from enum import IntEnum

from kvlane.kernels.native.rawmem import accessor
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
    regions: Address[Range]
    window_key: int  # or 0
    mappings: Address[Range]  # the window's
    mapping_rows: int
    cqs: Address[int]  # the handle of each open completion queue, by its low bits
    qps: Address[int]  # the address of each open queue pair, by its handle's low bits
    qp_rows: int  # the length of that table's used part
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
    tls: Address[Ssl]  # or NULL
    ciphertext: Address[Bio]  # towards the socket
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

device_at = accessor(Device)
qp_at = accessor(QueuePair)
header_at = accessor(Header)
range_at = accessor(Range)
part_at = accessor(Part)
send_at = accessor(SendWr)
receive_at = accessor(RecvWr)
completion_at = accessor(Wc)
