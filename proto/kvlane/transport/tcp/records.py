"""The frame header, and the state that Python and kernels share. See docs/internals/tcp.md."""

from __future__ import annotations

from enum import IntEnum

from kvlane.kernels.native.rawmem import int_record, record_accessor
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, WC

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


HEADER = int_record(
    "kind",
    "wants_ack",
    "length",  # the message's bytes from this frame on
    "address",
    "key",
    "immediate",  # of a NAK: the WcStatus
    "received",  # the number of requests that the sender has taken in
    "payload_sum",
    "header_sum",
)
HEADER_BYTES = HEADER.itemsize
SUMMED_BYTES = HEADER_BYTES - 8

RANGE = int_record("address", "length", "key", "access")
"""A region, or the rest of a peer's READ."""
PART = int_record("address", "length")
"""A ``struct iovec``."""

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
QUEUE_PAIR = int_record(
    "handle",
    "cq",
    "state",
    "status",  # the WcStatus that has ended it
    "patience_ns",
    "moved_at",
    "framed_at",
    # The connection
    "phase",
    "fd",
    "is_readable",
    "is_writable",
    "tls",  # OpenSSL's SSL, or 0
    "ciphertext",  # its BIO towards the socket
    "keyed_bytes",
    # The send queue: retired <= done <= acked <= framed <= posted, and sent <= framed
    "sends",
    "send_depth",
    "posted",
    "framed",
    "framed_bytes",
    "sent",
    "acked",
    "done",
    "retired",
    "awaited_reads",
    "read_bytes",
    # The receive queue, and the completion of each entry
    "receives",
    "arrivals",
    "receive_depth",
    "receives_posted",
    "receives_done",
    "receives_retired",
    # The peer's requests
    "received",
    "message_bytes",
    "message_kind",
    "owes_ack",
    "reads",
    "reads_head",
    "reads_tail",
    # The outgoing batch
    "headers",
    "parts",
    "part_keys",
    "part_count",
    "next_part",
    "batch_bytes",
    "has_begun",
    # The incoming frame
    "next_header",
    "filled_bytes",
    "header",
    "target",
    "target_key",
    "left_bytes",
    "payload_sum",
    "is_summed",
)

device_at = record_accessor(DEVICE)
qp_at = record_accessor(QUEUE_PAIR)
header_at = record_accessor(HEADER)
range_at = record_accessor(RANGE)
part_at = record_accessor(PART)
send_at = record_accessor(SEND_WR)
receive_at = record_accessor(RECV_WR)
completion_at = record_accessor(WC)
