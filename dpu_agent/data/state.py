"""The records that the data path's kernels work on, linked by address.

Every field is a signed 64-bit integer, so compiled and interpreted arithmetic agree. Ring positions
only count up, and are taken modulo the ring's size when used.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

from dpu_agent.cache._room_kernels import StoreArrays
from kvlane.capsule import HEADER_BYTES, KEY_RESULT
from kvlane.kernels.jit import by_reference
from kvlane.kernels.native.rawmem import int_record, record_accessor
from kvlane.limits import MAX_KEYS_PER_CAPSULE
from kvlane.transport.verbs.calls import VerbCalls

SEND_QUEUE_DEPTH = 256
CHUNK_REQUESTS = SEND_QUEUE_DEPTH // 2
"""The most work requests posted together: one half of the queue runs while the other is filled."""
CHUNK_BYTES = 256 << 10
"""The most bytes posted together, so that a chunk is still cached when its checksum is computed."""
LONG_CHUNK_BYTES = 1 << 20
"""The same limit when the agent sums nothing. Each request costs the udp link an extra call."""
POSTED_BYTES = 3 << 20
"""Payload in a send queue at which posting pauses. A response waits behind all of it."""
RESPONSE_BYTES = HEADER_BYTES + MAX_KEYS_PER_CAPSULE * KEY_RESULT.itemsize
"""The largest response."""
POLL_BATCH = 256
REPORT_BATCH = 64
MARKS = 4096
STAGING_BYTES = 64 << 10


class Notices(IntEnum):
    """Selects the MATCH chains that the loop reports for prefetching."""

    NONE = 0
    COLD = 1
    """Chains with a block in a lower tier."""
    ALL = 2


class Trouble(IntEnum):
    """The reason why a session has to end."""

    NONE = 0
    BROKEN = 1
    """A work request failed with ``failed_status``."""
    REFUSED = 2
    """The NIC refused a work request."""
    UNFIT_VICTIM = 3
    """The eviction policy chose ``failed_slot``, which is pinned or not published."""
    STORE_MISUSE = 4
    """The store refused to publish, abort or unpin ``failed_slot``."""
    UNREADABLE = 5
    """Copying ``failed_slot`` out of device memory failed."""


CHECKED_STAMP_AT = HEADER_BYTES + 8
"""A member's lane leaves a stamp here, behind the response to a check of up to eight keys. It is
not sent, so only a device in this process sees it."""

SERVER = int_record(
    "cq",
    "completions",  # address of POLL_BATCH WC
    "requests",  # address of CHUNK_REQUESTS SEND_WR
    "receives",  # address of RECV_WR, as many as a connection can have
    "pool_addr",
    "pool_lkey",
    "pool_copier",  # as Arena.copier
    "staging",  # address of STAGING_BYTES, where the pool is memory that the processor cannot see
    "boot_id",  # address
    "executed",  # address of a count for each opcode
    "latencies",  # address of LATENCY_ROWS rows of LATENCY_WORDS words
    "latest",  # address of LATENCY_ROWS words a connection: latency of its last command
    "answers",  # address of ANSWER_WORDS a response: those posted in this turn of the loop
    "answer_count",
    "clock",  # scratch of the clock
    "awaiting",  # ring of (connection, row): waiting commands that Python has not seen yet
    "awaiting_size",
    "awaiting_head",
    "awaiting_tail",
    "has_tiers",  # 1 = there are lower tiers
    "lowest",  # Depth of the lowest tier
    "low_water",  # the free bytes that the lane's reads from SSD restore by evicting
    "room_client",  # address of the lane's ROOM_CLIENT; 0 = there are no lower tiers
    "notices",  # Notices
    "noticed",  # ring of the lengths of the MATCH chains that Python has not seen yet
    "noticed_head",
    "noticed_tail",
    "noticed_keys",  # ring of their keys
    "noticed_keys_head",
    "noticed_keys_tail",
    "defers",  # 1 = commands that need other members of a cluster wait for Python
    "purges",  # 1 = a STORE of a known key first waits for a purge of undecryptable frames
    "unreadable",  # address of Blocks.unreadable, or 0
    "classes",  # address of Blocks.classes, or 0
    "stamps",  # address of the address of each tier's STAMPS, by Depth
    "reader",  # address of the READER; 0 = the tier thread reads all blocks from SSD
    "board",  # address of the want BOARD; 0 = the agent works alone
    "bell",  # address of this lane's BELL on the board
    "wanting",  # number of commands that have a want
    "wants_checked_at",
    "named_holders",  # with the input HOLDER_FOUND: address of a boot number for each key, or of 0
    "busy_ns",  # time in which the lane has worked, in this loop or in Python
    "left_at",  # time at which the loop last returned to Python
    "offloads",  # 1 = the lane has an offload server
    "ciphers",  # address of the lane's CIPHERS; 0 = it has no cipher threads yet
    "has_moved",  # 1 = some connection has has_moved set
    "transferred",  # one bit for each offload workspace whose requests have completed
    "turns",  # address of the tree of TURN; 0 = the lane is not shared
    "yielding_gap_ns",  # as FairnessConfig.yielding_gap_us
    "yielding_bytes",  # as FairnessConfig.yielding_bytes
    "has_held",  # 1 = some command may be waiting for a quota
    "writers_due_at",  # time of the next look at STOREs that wait for a writer; 0 = there is none
    "retry_at",  # time at which work that was held back is looked at again; 0 = there is none
    "reports",  # address of the REPORT records that Python has not seen yet; 0 = none are wanted
    "report_count",
    "marks",  # address of the MARK records that Python has not seen yet; 0 = tracing is off
    "mark_count",
    "sample",  # address of the RING of the hit curve's sample
    "recording",  # address of the RING of a recording, or 0
    "attention",  # 1 = the loop has left work for Python
    "interrupt",  # 1 = another thread wants the loop to return
)

CONNECTION = int_record(
    "in_use",
    "index",  # position of this record in the table
    "serial",
    "session",
    "qp",
    "queue_depth",
    "row_count",  # number of command rows, and of receive buffers
    "capsules",  # address of the receive buffers
    "receive_lkey",
    "response_lkey",
    "commands",  # address of the COMMAND table
    "arrived",  # ring of ARRIVAL: capsules that wait for a free row
    "arrived_head",
    "arrived_tail",
    "free",  # stack of free command rows
    "free_count",
    "returned",  # stack of receive buffers to post again
    "returned_count",
    "outgoing",  # ring of command rows that have READs or WRITEs to post
    "outgoing_head",
    "outgoing_tail",
    "answered",  # ring of command rows that have a response to post
    "answered_head",
    "answered_tail",
    "posted_bytes",  # payload in the send queue
    "room",  # free entries in the send queue
    "posted",  # ring of POSTED
    "posted_head",
    "posted_tail",
    "in_flight",  # number of commands that move blocks or wait
    "begun",  # number of commands so far
    "region_count",
    "region_rkeys",  # addresses of three arrays, sorted by rkey
    "region_starts",
    "region_sizes",
    "is_deregistering",  # 1 = a deregistration waits for transfers to end
    "has_moved",  # 1 = some command has has_moved or has_read set
    "has_contested",  # 1 = some STORE may be waiting for another writer
    "has_pipeline",  # 1 = the blocks of STOREs are encoded
    "frame_bytes",  # a frame has at most so many bytes,
    "frame_bytes_per_mib",  # and so many more for each MiB of its block
    "wants_offload",  # 1 = some command has wants_offload set
    "keyring",  # address of the tenant's KEYRING; 0 = the offload server decrypts all frames
    "recipe",  # the pipeline as cipher threads take it; 0 = the offload server encodes all blocks
    "ciphering",  # ring of command rows that have blocks for the cipher threads
    "ciphering_head",
    "ciphering_tail",
    "route",  # address of the ROUTE whose wants this connection carries, or 0
    "has_due_wants",  # 1 = the route may have wants to send
    "trouble",  # Trouble
    "failed_status",
    "failed_slot",
    "touched",  # 1 = there may be something to post
    "tenant",  # address of TENANT_WORDS words, which sessions of one tenant share
    "owner",  # owner of the blocks that the session stores; 0 for tenants without a share
    "customers",  # address of the customers' TABLE, or 0
    "has_customers",  # 1 = the session's namespace is by salt
    "customer_bytes",  # limit of stored bytes of its customers without an entry, or 0
    "tenant_bits",  # that its customers' ids must have, or ANY_TENANT
    "denied",  # one bit for each opcode that the session may not use, in the order of Opcode
    "isolates_keys",  # 1 = keys are rewritten with the tenant's digest
    "digest_low",
    "digest_high",
    "max_age_s",  # these two as in SessionTerms
    "store_period",
    "audit_every",  # as SessionTerms.audit_every
    "quota",  # address of the tenant's QUOTA, or 0
    "held",  # ring of command rows that wait for the quota
    "held_head",
    "held_tail",
    "active_until",  # time until which the session counts as a rival of others
    "moved_at",  # last time at which a send completed, or no payload was posted
)

COMMAND = int_record(
    "row",  # position of this record in the table
    "response",  # address of the row's response buffer
    "slots",  # address of one word per key: its reserved or pinned slot, or -1
    "ticket",  # address of the row's TICKET for the room queue
    "state",  # CommandState
    "number",  # counts the commands of the session
    "arrived_at",
    "buffer",  # index of the receive buffer, which the command keeps until it responds
    "capsule",  # address of that buffer
    "capsule_bytes",
    "status",  # CommandStatus
    "opcode",
    "command_flags",
    "command_id",
    "key_count",
    "part_offset",  # start of the wanted part of each block, or WHOLE
    "next_key",  # first key whose READs or WRITEs are not all posted
    "next_offset",  # bytes of that key that are posted
    "has_moved",  # 1 = cipher tasks or the offload server have ended, and the input MOVED is due
    "has_frames",  # 1 = a pinned block of this RETRIEVE has passed a pipeline
    "wants_offload",  # 1 = the offload server is to move the bytes, and has not been told
    "open_tasks",  # cipher tasks, and 1 more while the command is in the ring for them
    "task_has_failed",
    "want",  # address of the first WANT that fetches this RETRIEVE's missing blocks, or 0
    "query",  # address of the QUERY that looks this command's keys up at other members, or 0
    "open_readings",  # blocks that the lane is reading from SSD for this RETRIEVE
    "has_read",  # 1 = they have ended, and the input TIERS_DONE is due
    "needs_tier_thread",  # 1 = such a read has failed
    "contested_key",  # first key for whose other writer this STORE waits
    "contested_until",  # end of its patience with other writers; 0 = it has met none
    "is_heartbeat",
    "is_check",  # 1 = an EXIST whose keys do not count as lookups
    "matched",  # length of the prefix that a MATCH found
    "waited_for",  # Depth of the tier under which the latency is counted
    "response_bytes",
    "quota",  # address of the QUOTA in which the command is in flight, or 0
    "admitted_at",  # end of its last wait for a quota, writer, piece or round; may be stale
    "asked_bytes",  # payload that the quota is charged at the start
    "trace_high",  # this and the next two words are the header's TRACE_BYTES
    "trace_low",
    "parent_span",  # 0 = the command is not traced
)

REPORT = int_record("session", "opcode", "key_count", "outcome")
MARK = int_record(
    *("session", "number", "state", "at", "opcode", "key_count", "status", "waited_for"),
    *("trace_high", "trace_low", "parent_span"),
)
"""A state in which a traced command has come to rest."""
ARRIVAL = int_record("buffer", "length", "at")
POSTED = int_record(
    "requests", "payload", "row", "first_key", "first_offset", "end_key", "end_offset"
)
"""A posted response, or a chunk of READs or WRITEs with the range of payload that it moves."""

server_at = record_accessor(SERVER)
connection_at = record_accessor(CONNECTION)
command_at = record_accessor(COMMAND)
report_at = record_accessor(REPORT)
mark_at = record_accessor(MARK)
arrival_at = record_accessor(ARRIVAL)
posted_at = record_accessor(POSTED)


@by_reference
class Serving(NamedTuple):
    """The argument through which kernels reach the whole state of a lane."""

    store: StoreArrays
    """The top tier. Only its blocks can be sent to hosts."""
    warm: StoreArrays
    """dram below hbm, or an empty store."""
    cold: StoreArrays
    """nvme, or an empty store."""
    calls: VerbCalls
    server: int
    """Address of the SERVER record."""
    connections: int
    """Address of the CONNECTION table."""
    connection_count: int
