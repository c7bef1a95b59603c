"""The state of the transport engine: tables of records, linked by address.

Every field is a signed 64-bit integer, so compiled and interpreted arithmetic agree (numpy's narrow
integers wrap and warn, numba's widen). PSNs are kept modulo 2^24. Ring positions never wrap, so
``tail - head`` is the number of entries. No field may be named like an attribute of numpy arrays
(``size``, ``flags``, ``base``), which would hide the field.
"""

from __future__ import annotations

from enum import IntEnum

import numpy as np

from emulator.roce.counters import PORT_COUNTERS
from kvlane.kernels.native.rawmem import int_record, record_accessor
from kvlane.transport.verbs.records import WC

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


NIC = int_record(
    "now",  # time of the last receive or transmit call, ns
    "qps",  # address of the QP table
    "qp_capacity",  # a power of two
    "qp_high",  # all QPs in use lie below this index
    "busy_qps",  # address of the marks of the QPs that may have something to send, or a timer
    "moved_qps",  # the same for QPs whose queues have shrunk; only a reader of these clears them
    "cqs",
    "srqs",
    "mrs",
    "mr_capacity",
    "key_index_mask",
    "events",  # ring of asynchronous events
    "event_head",
    "event_tail",
    "completions",  # total pushed so far
    "cq_errors",  # completions lost since the queue pairs of failed queues were ended
    "cq_events",  # completion queues that have become ready since they were armed
    "counters",
    "source_port",  # UDP source port of every frame; 0 = derived from the flow
    "pkey",
    "port_mtu",  # payload of the longest packet, bytes
    "ecn",  # 1 = mark frames as ECN capable, and answer congestion marks
    "cnp_interval_ns",  # no two CNPs of a QP closer than this
    "cnp_tos",
    "paused",  # a bit for each DSCP with which nothing may be sent
    "scratch",  # 256 bytes
    "icrc",  # address of an ICRC_WORK
    "tx_frames",  # the burst being filled: descriptors, arena, limits, fill
    "tx_arena",
    "tx_max_frames",
    "tx_max_bytes",
    "tx_payload_sum",  # CRC-32 of the payload in the current frame
    "tx_count",
    "tx_bytes",
    "next_qp",  # index at which the round robin continues
    "observed",  # 1 while an observer is set
    "on_failure",  # (Failure, QP number, code), called before the QP changes; 0 = none
    "rx_frame",  # address and bytes of the frame that is being processed
    "rx_frame_bytes",
    "foreign",  # context of the next two functions, which reach the memory of other processes
    "foreign_read",  # (context, address, bytes, bytes that follow) -> address of a local copy
    "foreign_write",  # (context, address, local source, bytes)
)

COUNTER_NAMES = tuple(counter.name for group in PORT_COUNTERS.values() for counter in group)
COUNTERS = int_record(*COUNTER_NAMES)

QP = int_record(
    # identity and path
    "qpn",
    "in_use",
    "kind",  # QpType
    "state",  # QpState
    "pd",
    "send_cq",
    "recv_cq",
    "srq",  # index, or -1
    "sq_sig_all",
    "access",  # AccessFlags that the peer is granted
    "qkey",
    "local_hi",  # the queue pair's own GID
    "local_lo",
    "remote_qpn",
    "remote_hi",
    "remote_lo",
    "remote_port",
    "source_port",
    "traffic_class",
    "flow_label",
    "pkey",
    "mtu",  # bytes
    # send queue
    "sq",  # address of the WQE ring
    "sq_size",
    "inline_data",  # address of MAX_INLINE_BYTES for each WQE
    "sq_head",  # oldest incomplete
    "sq_next",  # being transmitted
    "sq_tail",  # next to post
    "sq_reported",  # the position after the last send that got a completion
    "injected_status",  # nonzero = the WcStatus with which the send at the next field fails
    "injected_at",
    "drain_notify",  # nonzero = report SQ_DRAINED
    # requester
    "next_psn",  # first PSN not yet given to a WQE
    "tx_psn",  # next to transmit
    "high_psn",  # first PSN never transmitted; earlier ones are retransmissions
    "una_psn",  # oldest unacknowledged
    "asked_psn",  # PSN after the last packet that requested an ACK
    "window",  # packets that may be unacknowledged before one more is sent
    "read_part",  # most packets that one READ request asks for; 0 for no limit
    "read_window",  # limit of read_packets
    "max_rd_atomic",
    "rd_outstanding",
    "read_packets",  # response packets of READs that are still to come
    "ack_timeout_ns",  # 0 = wait for ever
    "longest_timeout_ns",  # limit of the back-off
    "ack_deadline",  # 0 = not armed
    "retry_count",
    "retries_left",
    "rnr_retry_count",
    "rnr_retries_left",
    "rnr_deadline",  # 0 = not waiting
    "met_rnr",  # the oldest unacknowledged packet has got an RNR NAK
    "went_back",  # an implied NAK has been acted on and nothing has arrived since
    # receive queue
    "rq",
    "rq_size",
    "rq_head",
    "rq_tail",
    "inbox",  # address of the receive that is being filled, one RQE
    "inbox_full",  # 1 while it holds one
    # responder
    "expected_psn",
    "msn",
    "inbound",  # INBOUND_*: which message is half received
    "recv_offset",  # bytes of the half-received SEND
    "write_addr",  # next address of the half-received WRITE
    "write_rkey",
    "write_left",
    "ahead_psn",  # the furthest packet that came too early and was dropped
    "nak_sent",  # silent until the expected PSN arrives
    "answer",  # ANSWER_*: the pending ACK or NAK
    "answer_psn",
    "answer_syndrome",
    "jobs",  # address of the ring of requests being answered by responses
    "job_head",
    "job_tail",
    "new_jobs",  # jobs that are not for duplicates
    "atomics",  # address of the ring of results kept for repeated requests
    "atomic_tail",
    "max_dest_rd_atomic",
    "min_rnr_timer",
    "established",  # 1 once COMM_EST has been reported
    # congestion
    "cnp_due",  # 1 when a CNP is owed to the peer
    "cnp_time",  # when the last one was sent
    "cc",  # address of the state of its congestion control, 0 = none
    "cc_kind",
    "pace_time",  # earliest time for the next data packet; 0 without congestion control
    "pace_from",  # when the last packet began, and its bytes on the wire
    "pace_bytes",
    "pace_wait",  # while a packet is held back, when to look again; else 0
)

INBOUND_NONE = 0
INBOUND_SEND = 1
INBOUND_WRITE = 2
INBOUND_SKIP = 3
"""UC: the rest of a broken message is ignored."""

ANSWER_NONE = 0
ANSWER_ACK = 1
ANSWER_NAK = 2

_SGES = [(name, "i8", (MAX_SGE,)) for name in ("sge_addr", "sge_length", "sge_lkey")]
_WQE_HEAD = int_record(
    "wr_id",
    "opcode",  # WrOpcode
    "send_flags",
    "imm",  # immediate data, or the rkey to invalidate
    "length",
    "remote_addr",
    "rkey",
    "compare_add",
    "swap",
    "feth",  # FLUSH: the FETH as a number
    "flush_length",
    "sum_addr",  # READ: address of a CRC-32 to continue over the data; 0 = none
    "ud_hi",  # UD: destination GID
    "ud_lo",
    "ud_local_hi",  # UD: source GID; 0 = the queue pair's
    "ud_local_lo",
    "ud_port",
    "ud_qpn",
    "ud_qkey",
    "ud_traffic_class",
    "ud_flow_label",
    "mw_key",  # BIND_MW: the window's key, then its new key, region, range, access
    "mw_new_key",
    "mw_lkey",
    "mw_addr",
    "mw_length",
    "mw_access",
    "assigned",  # 1 once it has PSNs
    "first_psn",
    "last_psn",
    "sent",  # index of the next packet to transmit
    "received",  # bytes of a READ's response
    "done",  # 1 when a local operation has been carried out
    "num_sge",
)
WQE = np.dtype([*_WQE_HEAD.descr, *_SGES])
"""A send work request. The transport engine owns the fields from ``assigned`` to ``done``."""
WQE_POSTED_BYTES = 8 * [field[0] for field in WQE.descr].index("assigned")
"""The caller fills in this many bytes at the start of a WQE, and its SGEs."""

RQE = np.dtype([*int_record("wr_id", "length", "num_sge").descr, *_SGES])
"""A receive work request; ``length`` is the sum of its elements."""

CQE = np.dtype([*WC.descr, ("time", "i8"), ("sends", "i8")])
"""A completion with its time, in ns on the clock of ``NIC.now``, and the number of sends that it
reports: its own, and the unsignaled ones before it."""

CQ_INDEX_BITS = 16
CQ_INDEX_MASK = (1 << CQ_INDEX_BITS) - 1
CQ = int_record(
    "number",  # serial number << CQ_INDEX_BITS | index
    "ring",
    "depth",
    "head",  # next to poll
    "tail",  # next to fill
    "overflowed",  # 1 = permanently in error: completions are neither queued nor polled
    "armed",  # ARM_*
    "ready",  # 1 while a notification waits to be fetched
)

ARM_NONE = 0
ARM_NEXT = 1
ARM_SOLICITED = 2

SRQ = int_record(
    "in_use",
    "pd",
    "ring",
    "depth",
    "head",
    "tail",
    "limit",  # report once when fewer receives are left; 0 = off
)

MR = int_record(
    "key",
    "addr",  # start address as peers and work requests give it
    "length",
    "host_addr",  # start address in this process, or in another: see OWNER_SHIFT
    "access",
    "pd",
    "kind",  # MR_*
    "qpn",  # the QP that a type 2 window is bound to
    "region",  # key of the region that a window is bound to, 0 = to none
    "unmapped_from",  # offsets of a part that was unmapped after the registration; 0 and 0 = none
    "unmapped_to",
)
"""``key`` 0 marks a free entry; from the top it has secret or zero bits, index and 8-bit tag."""

MR_REGION = 0
MR_WINDOW_1 = 1
MR_WINDOW_2 = 2

JOB = int_record(
    "psn",  # of the next response packet
    "last_psn",
    "addr",
    "left",
    "rkey",
    "repeated",  # 1 when the request had been executed before
    "started",  # 0 while the next packet is the first of this response
    "kind",  # JOB_*
    "value",  # an atomic's original value
)
"""A request being answered by a response."""

JOB_BYTES = JOB.itemsize

JOB_READ = 0
JOB_VALUE = 1
"""An atomic: one packet with the original value."""
JOB_EMPTY = 2
"""ATOMIC WRITE and FLUSH: one packet of a READ response, without data."""

ATOMIC_RESULT = int_record("operation", "psn", "value", "valid")
"""The saved result of an atomic, ATOMIC WRITE or FLUSH, for duplicates (IBTA 1.7 section 9.4.5)."""

EVENT = int_record("event", "subject")
"""An asynchronous event, with the number of its QP or the index of its CQ or SRQ."""

nic_at = record_accessor(NIC)
qp_at = record_accessor(QP)
wqe_at = record_accessor(WQE)
rqe_at = record_accessor(RQE)
cq_at = record_accessor(CQ)
cqe_at = record_accessor(CQE)
srq_at = record_accessor(SRQ)
mr_at = record_accessor(MR)
job_at = record_accessor(JOB)
atomic_result_at = record_accessor(ATOMIC_RESULT)
event_at = record_accessor(EVENT)
counters_at = record_accessor(COUNTERS)
