"""The records that the compiled data path shares with Python, and the faults that it reports."""

from __future__ import annotations

from ctypes import sizeof
from enum import IntEnum

from kvlane.kernels.native.rawmem import int_record, record_accessor
from kvlane.transport.verbs.structs import IbvSendWr, IbvSge, IbvWc

DEVICE = int_record(
    # functions of the provider and of libibverbs
    "poll_cq",
    "req_notify_cq",
    "post_send",
    "post_recv",
    "get_cq_event",
    "ack_cq_events",
    # queues
    "queues",  # address of MAX_DEVICE_QUEUES addresses of QUEUE records; 0 = free
    "watched",  # address of the addresses of the open completion queues' records
    "watched_count",
    "descriptors",  # address of watched_count + 2 ``struct pollfd``
    "requests",  # address of REQUEST_BYTES for each entry of the deepest queue
    "completions",  # address of POLL_BATCH ``struct ibv_wc``
    "regions",  # address of the port's MAX_PORT_REGIONS REGION records
    "max_message_bytes",
    "is_closed",
    # threads
    "wanted",  # address of the number of threads that wait for the lock
    "sleepers",  # 1 while the lock's holder sleeps
    "kick_fd",  # wakes that holder
    "waiters",  # address of the number of threads in ``Device.wait``, which hold no lock
    "waiters_fd",  # wakes those
    # the first fault that has not been taken
    "fault",
    "fault_value",  # an errno, or the refused field
    "fault_handle",
)

QUEUE = int_record(
    "handle",
    "pointer",  # to the ``ibv_cq`` or ``ibv_qp``; 0 while the port is not open
    # completion queues
    "is_lost",  # 1 = its queue pairs have ended with the device, which the next poll reports
    "channel",  # 0 in a queue pair's record
    "fd",
    "is_armed",
    "peeked",  # address of one ``struct ibv_wc``, which was taken before a sleep
    "has_peeked",
    # queue pairs
    "rings",  # address of the RING of sends and the RING of receives
    "is_connected",
    "refusal",  # the errno with which the device has refused a batch; 0 if none
)

RING = int_record(
    "depth",
    "mask",  # one less than the number of wr_ids, which is a power of two
    "posted",
    "retired",
    "wr_ids",  # address of the callers' wr_ids
)
"""The outstanding requests of one direction. Hardware rounds depths up and reports an overflow in
the middle of a batch, so they are counted here."""

REGION = int_record(
    "lkey",  # as requests have it: a generation above 32 bits, and the row below; 0 = free
    "addr",
    "piece_bytes",  # the distance between the starts of two pieces
    "last_piece",
    "keys",  # address of the device's lkey of each piece
)
"""Registered memory. Its own lkey stays when the device's keys change with a reset."""

SENDS, RECEIVES = 0, 1
REQUEST_BYTES = sizeof(IbvSendWr) + sizeof(IbvSge)
COMPLETION_BYTES = sizeof(IbvWc)
POLL_BATCH = 256

device_at = record_accessor(DEVICE)
queue_at = record_accessor(QUEUE)
region_at = record_accessor(REGION)
ring_at = record_accessor(RING)


class DataFault(IntEnum):
    """The reasons for which a compiled verb fails."""

    NONE = 0
    QP_CLOSED = 1
    CQ_CLOSED = 2
    NOT_CONNECTED = 3
    BAD_OPCODE = 4
    BAD_LENGTH = 5
    INLINE = 6
    SUMS = 7
    SENDS_REFUSED = 8
    RECEIVES_REFUSED = 9
    QP_ENDED = 10
    POLL_FAILED = 11
    ARMING_FAILED = 12
    CHANNEL_FAILED = 13
    LOST = 14
