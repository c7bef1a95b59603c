"""The records of a bridge, which only the server sees."""

from __future__ import annotations

from kvlane.kernels.native.rawmem import int_record, record_accessor

MAX_CONTEXTS = 1024
MAX_VECTORS = 256
SMALL_BYTES = 64
"""A write up to this size may come from scratch memory, which the next packet reuses."""
WINDOW_BYTES = 4096
"""The aligned range that an atomic reads for itself and its neighbours; no page is smaller."""

BRIDGE = int_record(
    "nic",  # this and the next three fields come from VerbCalls
    "nic_progress",
    "nic_sleep",
    "wanted",
    "engine",
    "link_context",  # this and the next two fields come from LinkCalls
    "link_send",
    "link_receive",
    "page",  # address of the DEVICE_PAGE
    "doorbell_fd",
    "contexts",  # address of the CONTEXT table; entry 0 stays empty
    "context_high",
    "cqs",  # address of the SHARED_CQ table
    "cq_high",
    "queues",  # address of the WORK_QUEUE table
    "srq_high",
    "has_fault",  # 1 from a failed copy until Python has given that context up
    "stage",  # address of STAGE_BYTES that were read ahead
    "staged_from",  # foreign address of the first unused byte there
    "staged_at",
    "staged_bytes",
    "vectors",  # address of the VECTOR table: the local pieces of the pending writes
    "vector_count",
    "ranges",  # address of a second VECTOR table: their places in the program, in order
    "range_count",
    "pending_end",  # foreign address that follows the last of those places
    "pending_bytes",
    "smalls",  # address of SMALL_BYTES for each vector
    "window",  # address of WINDOW_BYTES
    "window_from",  # foreign address of those bytes, or 0
)
CONTEXT = int_record(
    "page",  # address of the CONTEXT_PAGE; 0 marks a free entry
    "head",
    "tail",
    "pid",
    "memory_fd",  # /proc/PID/mem, or -1
    "bounce_fd",  # -1 if the server copies by itself
    "error",  # errno of the first failed copy
    "error_address",
)
SHARED_CQ = int_record("page", "channel_fd", "published", "arms", "solicited_arms")
"""The last two fields are the requests that a notification has answered."""
WORK_QUEUE = int_record("owner", "taken")
VECTOR = int_record("start", "length")
"""A ``struct iovec``."""

bridge_at = record_accessor(BRIDGE)
context_at = record_accessor(CONTEXT)
shared_cq_at = record_accessor(SHARED_CQ)
work_queue_at = record_accessor(WORK_QUEUE)
vector_at = record_accessor(VECTOR)
