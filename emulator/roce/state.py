"""The state of the transport engine: tables of records, linked by address.

Every field is a signed 64-bit integer, so compiled and interpreted arithmetic agree (numpy's narrow
integers wrap and warn, numba's widen). PSNs are kept modulo 2^24. Ring positions never wrap, so
``tail - head`` is the number of entries. No field may be named like an attribute of numpy arrays
(``size``, ``flags``, ``base``), which would hide the field.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Any

import numpy as np
from numpy.typing import NDArray

from emulator.roce.congestion._dcqcn_kernels import Dcqcn
from emulator.roce.counters import PORT_COUNTERS
from emulator.wire.frames import Frame
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, Function, dtype_of, field
from kvlane.transport.verbs.records import Wc

FOR_ATOMIC = -1
"""Stands for the bytes that follow in a ``foreign_read`` of an atomic's word."""
MAX_SGE = 32
MAX_INLINE_BYTES = 512
MAX_READ_JOBS = 128
"""READs and atomics that a responder may be answering at once, repeated ones included."""
MAX_RD_ATOMIC = MAX_READ_JOBS // 2
"""Limit of a queue pair's outstanding READs and atomics. The other half of the job ring is for
duplicates, which may arrive at any time and must never displace a new request."""
MAX_MESSAGE_BYTES = 1 << 31
"""The longest message (IBTA 1.7 section 9.7.1.5.1 and table 45)."""
KEY_INDEX_MASK = 0xFFF
"""The bits of ``key >> 8`` that index a region or window. A larger table takes more of them."""
OWNER_SHIFT = 52
"""A host address with bits from here on lies in another process, and these bits name it."""
ADDRESS_MASK = (1 << OWNER_SHIFT) - 1
MAX_EVENTS = 1024
"""Asynchronous events that wait to be fetched."""

MAX_FRAME_BYTES = 12 + 28 + 4 + 4096 + 3 + 4
"""BTH, the largest extension header, immediate, payload, pad, ICRC."""


class Failure(IntEnum):
    """The things that fail in a queue pair, each with the code that ``NIC.on_failure`` gets."""

    SEND = 0
    """Its oldest send, with the WcStatus."""
    REQUEST = 1
    """The request in ``rx_frame``, with the NakCode."""
    DATAGRAM = 2
    """The receive that a datagram has taken."""
    RESPONSE = 3
    """A READ response, with the rkey."""
    OVERRUN = 4
    """A completion, with the index of its queue."""


class Step(IntEnum):
    """The steps that a sanitizer follows, each with the detail that ``NIC.on_step`` gets."""

    POST = 0
    """The newest send has been posted."""
    GATHER = 1
    """A packet of the send at ``sq_next`` has its payload, with the address of that."""
    RECEIVE = 2
    """A packet is about to be written into the receive in ``inbox``."""
    FETCH = 3
    """A response is about to be written for the oldest send."""
    WRITE = 4
    """A packet of a peer's WRITE is about to be written, with the rkey."""
    ACCESS = 5
    """A peer's READ or atomic has been accepted, with the rkey."""
    TURN = 6
    """A burst has been received, or is about to be filled. This step has no queue pair."""


class MkeyOp(IntEnum):
    """The uses of an indirect memory key, each with its result unless it is refused."""

    ADMIT = 0
    """A request needs a range: ``MKEY_DONE``."""
    SEND = 1
    """A packet needs its payload: the address of that."""
    RECEIVE = 2
    """A packet's payload has come: ``MKEY_DONE``."""
    WORD = 3
    """A peer's atomic needs its word: the address of that."""
    CONFIGURE = 4
    """The send at ``sq_next`` changes the settings: ``MKEY_DONE`` or ``MKEY_WAITS``."""
    INVALIDATE = 5
    """A send removes the settings, or with an ``access`` a peer: the same."""


MKEY_REFUSED, MKEY_DONE, MKEY_WAITS = 0, 1, 2


class MkeyUse:
    """The details of an ``MkeyOp``. A message is here the part of a request that one SGE has."""

    key: int
    pd: int
    access: int  # the AccessFlags that it needs
    position: int
    length: int
    qp: Address[Qp]
    payload: Address[bytes]  # RECEIVE
    left: int  # SEND: the bytes of the message after this packet
    begins: int  # 1 for a message's first packet
    ends: int  # RECEIVE: 1 for its last packet; SEND: 0 if more may follow after ``left``
    is_repeated: int  # SEND: 1 if the packet has been sent before
    serial: int  # SEND: the same for a message's packets, and different for its neighbours
    is_response: int  # RECEIVE: 1 for a response, which may come amid a request


MKEY_USE = dtype_of(MkeyUse)


class Nic:
    """The tables and settings of one port, and the burst that it is filling."""

    now: int  # time of the last receive or transmit call, ns
    qps: Address[Qp]
    qp_capacity: int  # a power of two
    qp_high: int  # all QPs in use lie below this index
    busy_qps: Address[bytes]  # the marks of the QPs that may have something to send, or a timer
    moved_qps: Address[bytes]  # the marks of QPs whose queues have shrunk; their reader clears them
    cqs: Address[Cq]
    srqs: Address[Srq]
    mrs: Address[Mr]
    mr_capacity: int
    key_index_mask: int
    events: Address[Event]  # ring of asynchronous events
    event_head: int
    event_tail: int
    completions: int  # total pushed so far
    cq_errors: int  # completions lost since the queue pairs of failed queues were ended
    cq_events: int  # completion queues that have become ready since they were armed
    counters: Address[Counters]
    source_port: int  # UDP source port of every frame; 0 = derived from the flow
    pkey: int
    port_mtu: int  # payload of the longest packet, bytes
    ecn: int  # 1 = mark frames as ECN capable, and answer congestion marks
    cnp_interval_ns: int  # no two CNPs of a QP closer than this
    cnp_tos: int
    paused: int  # a bit for each DSCP with which nothing may be sent
    scratch: Address[bytes]  # 256 bytes
    icrc: Address[Any]  # an ICRC_WORK
    tx_frames: Address[Frame]  # the burst being filled: descriptors, arena, limits, fill
    tx_arena: Address[bytes]
    tx_max_frames: int
    tx_max_bytes: int
    tx_payload_sum: int  # CRC-32 of the payload in the current frame
    tx_count: int
    tx_bytes: int
    next_qp: int  # index at which the round robin continues
    observed: int  # 1 while an observer is set
    on_failure: Address[Function]  # (Failure, QP number, code) before the QP changes, or NULL
    rx_frame: Address[bytes]  # the frame that is being processed
    rx_frame_bytes: int
    foreign: Address[Any]  # context of the next two functions, which reach other processes' memory
    foreign_read: Address[Function]  # (context, address, bytes, bytes that follow) -> local copy
    foreign_write: Address[Function]  # (context, address, local source, bytes)
    on_step: Address[Function]  # (that context, Step, QP number, detail), or NULL
    late_writes: int  # pieces of payload that a sanitizer has not yet written
    engines: Address[Any]  # context of the next function
    on_mkey: Address[Function]  # (context, MkeyOp, the next field, ``Mr.mkey``)
    mkey_use: Address[MkeyUse]


NIC = dtype_of(Nic)


class Counters:
    """The counters that kernels raise. ``PORT_COUNTERS`` describes them, and gives their order."""

    rx_frames: int
    tx_frames: int
    rx_bytes: int
    tx_bytes: int
    rx_accepted: int
    rx_runt: int
    rx_icrc_encapsulated: int
    rx_bad_header: int
    rx_unknown_qp: int
    rx_bad_pkey: int
    rx_bad_qkey: int
    rx_wrong_state: int
    rx_no_receive: int
    rx_too_long: int
    rx_uc_gap: int
    rx_write_requests: int
    rx_read_requests: int
    rx_atomic_requests: int
    rx_atomic_write_requests: int
    rx_flush_requests: int
    out_of_sequence: int
    duplicate_request: int
    rnr_nak_sent: int
    resp_local_length_error: int
    resp_remote_access_errors: int
    resp_invalid_request: int
    resp_cqe_error: int
    packet_seq_err: int
    implied_nak_seq_err: int
    local_ack_timeout_err: int
    rnr_nak_retry_err: int
    retransmitted_packets: int
    req_remote_access_errors: int
    req_remote_invalid_request: int
    req_cqe_error: int
    cq_overflow: int
    np_ecn_marked_roce_packets: int
    np_cnp_sent: int
    rp_cnp_handled: int
    rp_cnp_ignored: int
    events_lost: int


COUNTER_NAMES = tuple(counter.name for group in PORT_COUNTERS.values() for counter in group)
COUNTERS = np.dtype([(name, "i8") for name in COUNTER_NAMES])


class Qp:
    """A queue pair."""

    # identity and path
    qpn: int
    in_use: int
    kind: int  # QpType
    state: int  # QpState
    pd: int
    send_cq: int
    recv_cq: int
    srq: int  # index, or -1
    sq_sig_all: int
    access: int  # AccessFlags that the peer is granted
    qkey: int
    local_hi: int  # the queue pair's own GID
    local_lo: int
    remote_qpn: int
    remote_hi: int
    remote_lo: int
    remote_port: int
    source_port: int
    traffic_class: int
    flow_label: int
    pkey: int
    mtu: int  # bytes
    origin: int  # of its creation or last change; see ``RoceEngine.name_callers``
    # send queue
    sq: Address[Wqe]
    sq_size: int
    inline_data: Address[bytes]  # MAX_INLINE_BYTES for each WQE
    sq_head: int  # oldest incomplete
    sq_next: int  # being transmitted
    sq_tail: int  # next to post
    sq_reported: int  # the position after the last send that got a completion
    injected_status: int  # nonzero = the WcStatus with which the send at the next field fails
    injected_at: int
    drain_notify: int  # nonzero = report SQ_DRAINED
    # requester
    next_psn: int  # first PSN not yet given to a WQE
    tx_psn: int  # next to transmit
    high_psn: int  # first PSN never transmitted; earlier ones are retransmissions
    una_psn: int  # oldest unacknowledged
    asked_psn: int  # PSN after the last packet that requested an ACK
    window: int  # packets that may be unacknowledged before one more is sent
    read_part: int  # most packets that one READ request asks for; 0 for no limit
    read_window: int  # limit of read_packets
    max_rd_atomic: int
    rd_outstanding: int
    read_packets: int  # response packets of READs that are still to come
    ack_timeout_ns: int  # 0 = wait for ever
    longest_timeout_ns: int  # limit of the back-off
    ack_deadline: int  # 0 = not armed
    retry_count: int
    retries_left: int
    rnr_retry_count: int
    rnr_retries_left: int
    rnr_deadline: int  # 0 = not waiting
    met_rnr: int  # the oldest unacknowledged packet has got an RNR NAK
    went_back: int  # an implied NAK has been acted on and nothing has arrived since
    # receive queue
    rq: Address[Rqe]
    rq_size: int
    rq_head: int
    rq_tail: int
    inbox: Address[Rqe]  # the receive that is being filled
    inbox_full: int  # 1 while it holds one
    # responder
    expected_psn: int
    msn: int
    inbound: int  # INBOUND_*: which message is half received
    recv_offset: int  # bytes of the half-received SEND
    write_addr: int  # next address of the half-received WRITE, as the peer gives it
    write_rkey: int
    write_left: int
    ahead_psn: int  # the furthest packet that came too early and was dropped
    nak_sent: int  # silent until the expected PSN arrives
    answer: int  # ANSWER_*: the pending ACK or NAK
    answer_psn: int
    answer_syndrome: int
    jobs: Address[Job]  # the ring of requests being answered by responses
    job_head: int
    job_tail: int
    new_jobs: int  # jobs that are not for duplicates
    atomics: Address[AtomicResult]  # the ring of results kept for repeated requests
    atomic_tail: int
    max_dest_rd_atomic: int
    min_rnr_timer: int
    established: int  # 1 once COMM_EST has been reported
    # congestion
    cnp_due: int  # 1 when a CNP is owed to the peer
    cnp_time: int  # when the last one was sent
    cc: Address[Dcqcn]  # the state of its congestion control
    cc_kind: int
    pace_time: int  # earliest time for the next data packet; 0 without congestion control
    pace_from: int  # when the last packet began, and its bytes on the wire
    pace_bytes: int
    pace_wait: int  # while a packet is held back, when to look again; else 0
    # engines
    inflows: Address[Any]  # their state for an incoming request, and for a response
    stops_at_bad_field: int  # 1 = a wrong signature leads to SQD before the next fence
    has_bad_field: int
    # sanitizer
    held_from: int  # the sends from this position on wait until the next field's time
    held_until: int
    release_origin: int  # of the poll that has ended their wait, or 0
    answers_from: int  # the time before which it answers nothing
    fenced_before: int  # the position of the newest send with a fence
    summed_position: int  # the send whose first bytes the next three fields describe
    summed_bytes: int
    plain_sum: int
    weighted_sum: int


QP = dtype_of(Qp)

INBOUND_NONE = 0
INBOUND_SEND = 1
INBOUND_WRITE = 2
INBOUND_SKIP = 3
"""UC: the rest of a broken message is ignored."""

ANSWER_NONE = 0
ANSWER_ACK = 1
ANSWER_NAK = 2

_FOR_EACH_SGE = ("i8", (MAX_SGE,))


class Wqe:
    """A send work request. The transport engine owns the fields from ``assigned`` to ``done``."""

    wr_id: int
    opcode: int  # WrOpcode
    send_flags: int
    imm: int  # immediate data, or the rkey to invalidate
    length: int
    remote_addr: int
    rkey: int
    compare_add: int
    swap: int
    feth: int  # FLUSH: the FETH as a number
    flush_length: int
    sum_addr: Address[np.uint32]  # READ: a CRC-32 to continue over the data, or NULL
    ud_hi: int  # UD: destination GID
    ud_lo: int
    ud_local_hi: int  # UD: source GID; 0 = the queue pair's
    ud_local_lo: int
    ud_port: int
    ud_qpn: int
    ud_qkey: int
    ud_traffic_class: int
    ud_flow_label: int
    mw_key: int  # BIND_MW: the window's key, then its new key, region, range, access
    mw_new_key: int
    mw_lkey: int
    mw_addr: int
    mw_length: int
    mw_access: int
    settings: Address[Any]  # CONFIGURE_MKEY of ``mw_key``, or of none: MAX_INLINE_BYTES to copy
    posted_sum: int  # a sanitizer's checksum of the payload at the post, or 0
    summed_place: int  # nonzero if that is of the memory behind an mkey: a number for its ranges
    origin: int
    assigned: int  # 1 once it has PSNs
    first_psn: int
    last_psn: int
    sent: int  # index of the next packet to transmit
    received: int  # bytes of a READ's response
    done: int  # 1 when a local operation has been carried out
    num_sge: int
    sge_addr: NDArray[np.int64] = field(_FOR_EACH_SGE)
    sge_length: NDArray[np.int64] = field(_FOR_EACH_SGE)
    sge_lkey: NDArray[np.int64] = field(_FOR_EACH_SGE)


WQE = dtype_of(Wqe)
WQE_POSTED_BYTES = 8 * list(WQE.names or ()).index("assigned")
"""The caller fills in this many bytes at the start of a WQE, and its SGEs."""
CANCELLED = -1
"""The ``mw_key`` of a CONFIGURE_MKEY that replaces a request with the opcode ``imm``."""


class Rqe:
    """A receive work request."""

    wr_id: int
    origin: int
    length: int  # the sum of its elements
    num_sge: int
    sge_addr: NDArray[np.int64] = field(_FOR_EACH_SGE)
    sge_length: NDArray[np.int64] = field(_FOR_EACH_SGE)
    sge_lkey: NDArray[np.int64] = field(_FOR_EACH_SGE)


RQE = dtype_of(Rqe)


class Cqe(Wc):
    """A completion in its queue."""

    time: int  # ns, on the clock of ``Nic.now``
    sends: int  # the sends that it reports: its own, and the unsignaled ones before it


CQE = dtype_of(Cqe)

CQ_INDEX_BITS = 16
CQ_INDEX_MASK = (1 << CQ_INDEX_BITS) - 1


class Cq:
    """A completion queue."""

    number: int  # serial number << CQ_INDEX_BITS | index
    ring: Address[Cqe]  # with a spare entry behind it
    depth: int
    head: int  # next to poll
    tail: int  # next to fill
    overflowed: int  # 1 = permanently in error: completions are neither queued nor polled
    armed: int  # ARM_*
    ready: int  # 1 while a notification waits to be fetched
    origin: int


CQ = dtype_of(Cq)

ARM_NONE = 0
ARM_NEXT = 1
ARM_SOLICITED = 2


class Srq:
    """A shared receive queue."""

    in_use: int
    pd: int
    ring: Address[Rqe]
    depth: int
    head: int
    tail: int
    limit: int  # report once when fewer receives are left; 0 = off


SRQ = dtype_of(Srq)


class Mr:
    """A memory region, a window or an indirect memory key. The last has the length 0."""

    key: int  # 0 = a free entry; else, from the top, secret or zero bits, index and 8-bit tag
    addr: int  # start address as peers and work requests give it
    length: int
    host_addr: Address[bytes]  # start address in this process, or in another: see OWNER_SHIFT
    access: int
    pd: int
    kind: int  # MR_*
    qpn: int  # the QP that a type 2 window is bound to
    region: int  # key of the region that a window is bound to, 0 = to none
    unmapped_from: int  # offsets of a part that was unmapped after the registration; 0 and 0 = none
    unmapped_to: int
    is_freed: int  # 1 from the freeing of its block until a sanitizer has reported a use
    origin: int  # of its registration
    loss_origin: int  # of the unmapping or freeing
    mkey: Address[Any]  # the engines' record of an indirect memory key


MR = dtype_of(Mr)

MR_REGION = 0
MR_WINDOW_1 = 1
MR_WINDOW_2 = 2
MR_MKEY = 3


class Job:
    """A request being answered by a response."""

    psn: int  # of the next response packet
    last_psn: int
    addr: int
    left: int
    rkey: int
    repeated: int  # 1 when the request had been executed before
    unsent_psn: int  # of the first packet that has never come out of an mkey
    started: int  # 0 while the next packet is the first of this response
    kind: int  # JOB_*
    value: int  # an atomic's original value


JOB = dtype_of(Job)

JOB_BYTES = JOB.itemsize

JOB_READ = 0
JOB_VALUE = 1
"""An atomic: one packet with the original value."""
JOB_EMPTY = 2
"""ATOMIC WRITE and FLUSH: one packet of a READ response, without data."""


class AtomicResult:
    """The result of an atomic, ATOMIC WRITE or FLUSH, for duplicates (IBTA 1.7 section 9.4.5)."""

    operation: int
    psn: int
    value: int
    valid: int


ATOMIC_RESULT = dtype_of(AtomicResult)


class Event:
    """An asynchronous event, with the number of its QP or the index of its CQ or SRQ."""

    event: int
    subject: int


EVENT = dtype_of(Event)

nic_at = accessor(Nic)
qp_at = accessor(Qp)
wqe_at = accessor(Wqe)
rqe_at = accessor(Rqe)
cq_at = accessor(Cq)
cqe_at = accessor(Cqe)
srq_at = accessor(Srq)
mr_at = accessor(Mr)
mkey_use_at = accessor(MkeyUse)
job_at = accessor(Job)
atomic_result_at = accessor(AtomicResult)
event_at = accessor(Event)
counters_at = accessor(Counters, COUNTERS)
