"""The records that the compiled data path shares with Python, and the faults that it reports."""

from __future__ import annotations

from ctypes import sizeof
from enum import IntEnum
from typing import Any

from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, Function, dtype_of
from kvlane.transport.verbs.structs import IbvCompChannel, IbvSendWr, IbvSge, IbvWc


class CElement:
    """The fields of ``IbvSge``."""

    addr: Address[bytes]
    length: int
    lkey: int


class CRequest:
    """The fields of ``IbvRecvWr``, with which ``IbvSendWr`` begins too."""

    wr_id: int
    next: Address[CRequest]
    sg_list: Address[CElement]
    num_sge: int


class CSend:
    """The fields of ``IbvSendWr`` that a send fills by itself."""

    wr_id: int
    opcode: int
    send_flags: int
    imm_data: int
    remote_addr: int  # in the peer's memory
    rkey: int


class CCompletion:
    """The fields of ``IbvWc`` that kernels read."""

    wr_id: int
    status: int
    opcode: int
    byte_len: int
    imm_data: int
    qp_num: int
    src_qp: int
    wc_flags: int


class Device:
    """The state that a device's queues share."""

    # functions of the provider and of libibverbs
    poll_cq: Address[Function]
    req_notify_cq: Address[Function]
    post_send: Address[Function]
    post_recv: Address[Function]
    get_cq_event: Address[Function]
    ack_cq_events: Address[Function]
    # queues
    queues: Address[int]  # MAX_DEVICE_QUEUES addresses of a ``Queue``; NULL = free
    watched: Address[int]  # the addresses of the open completion queues' records
    watched_count: int
    descriptors: Address[int]  # watched_count + 2 ``struct pollfd``
    requests: Address[Any]  # REQUEST_BYTES for each entry of the deepest queue
    completions: Address[CCompletion]  # POLL_BATCH of them
    regions: Address[Region]  # the port's MAX_PORT_REGIONS
    max_message_bytes: int
    is_closed: int
    # threads
    wanted: Address[int]  # the number of threads that wait for the lock
    sleepers: int  # 1 while the lock's holder sleeps
    kick_fd: int  # wakes that holder
    waiters: Address[int]  # the number of threads in ``Device.wait``, which hold no lock
    waiters_fd: int  # wakes those
    # the first fault that has not been taken
    fault: int
    fault_value: int  # an errno, or the refused field
    fault_handle: int


DEVICE = dtype_of(Device)


class Queue:
    """A completion queue or a queue pair."""

    handle: int
    pointer: Address[Any]  # to the ``ibv_cq`` or ``ibv_qp``; NULL while the port is not open
    # completion queues
    is_lost: int  # 1 = its queue pairs have ended with the device, which the next poll reports
    channel: Address[IbvCompChannel]  # NULL in a queue pair's record
    fd: int
    is_armed: int
    peeked: Address[CCompletion]  # one that was taken before a sleep
    has_peeked: int
    # queue pairs
    rings: Address[Ring]  # that of sends, and that of receives
    is_connected: int
    refusal: int  # the errno with which the device has refused a batch; 0 if none


QUEUE = dtype_of(Queue)


class Ring:
    """The outstanding requests of one direction. Hardware rounds depths up and reports an overflow
    in the middle of a batch, so they are counted here."""

    depth: int
    mask: int  # one less than the number of wr_ids, which is a power of two
    posted: int
    retired: int
    wr_ids: Address[int]  # the callers' wr_ids


RING = dtype_of(Ring)


class Region:
    """Registered memory. Its own lkey stays when the device's keys change with a reset."""

    lkey: int  # as requests have it: a generation above 32 bits, and the row below; 0 = free
    addr: Address[bytes]
    piece_bytes: int  # the distance between the starts of two pieces
    last_piece: int
    keys: Address[int]  # the device's lkey of each piece


REGION = dtype_of(Region)

SENDS, RECEIVES = 0, 1
REQUEST_BYTES = sizeof(IbvSendWr) + sizeof(IbvSge)
COMPLETION_BYTES = sizeof(IbvWc)
POLL_BATCH = 256

device_at = accessor(Device)
queue_at = accessor(Queue)
region_at = accessor(Region)
ring_at = accessor(Ring)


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
