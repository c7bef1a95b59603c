"""The records that the data path's kernels work on, linked by address.

Every field is a signed 64-bit integer, so compiled and interpreted arithmetic agree. Ring positions
only count up, and are taken modulo the ring's size when used.
"""

from __future__ import annotations

from enum import IntEnum
from typing import NamedTuple

from dpu_agent.cache._room_kernels import StoreArrays
from dpu_agent.data.cipher.cipher_state import Ciphers
from dpu_agent.data.cipher.key_state import Keyring
from dpu_agent.data.fairness.customers import Table
from dpu_agent.data.fairness.share_state import Claims, Quota, Turn
from dpu_agent.data.remote.queries import Query
from dpu_agent.data.remote.wants import Bell, Board, Route, Want
from dpu_agent.data.sampling.rings import Ring
from dpu_agent.data.tiering.room_state import RoomClient, Ticket
from dpu_agent.data.tiering.ssd_state import Reader
from kvlane.capsule import HEADER_BYTES, KEY_RESULT
from kvlane.kernels.jit import by_reference
from kvlane.kernels.native._active_set_kernels import ActiveSet
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, Function, dtype_of
from kvlane.limits import MAX_KEYS_PER_CAPSULE
from kvlane.transport.verbs.calls import VerbCalls
from kvlane.transport.verbs.records import RecvWr, SendWr, Wc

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


class Server:
    """One lane: its queues, its counters, and the parts that its loop calls."""

    cq: int
    active: Address[ActiveSet]  # the connections with unanswered commands, or with a route
    is_drained: int  # 1 = the last poll has emptied the completion queue
    completions: Address[Wc]  # POLL_BATCH of them
    requests: Address[SendWr]  # CHUNK_REQUESTS of them
    receives: Address[RecvWr]  # as many as a connection can have
    pool_addr: Address[bytes]
    pool_lkey: int
    pool_copier: Address[Function]  # as Arena.copier
    staging: Address[bytes]  # STAGING_BYTES, where the processor cannot see the pool's memory
    boot_id: Address[bytes]
    executed: Address[int]  # a count for each opcode
    latencies: Address[int]  # LATENCY_ROWS rows of LATENCY_WORDS words
    latest: Address[int]  # LATENCY_ROWS words a connection: latency of its last command
    answers: Address[int]  # ANSWER_WORDS a response: those posted in this turn of the loop
    answer_count: int
    clock: Address[int]  # scratch of the clock
    awaiting: Address[int]  # ring of (connection, row): waiting commands that Python has not seen
    awaiting_size: int
    awaiting_head: int
    awaiting_tail: int
    has_tiers: int  # 1 = there are lower tiers
    lowest: int  # Depth of the lowest tier
    low_water: int  # the free bytes that the lane's reads from SSD restore by evicting
    room_client: Address[RoomClient]  # NULL = there are no lower tiers
    notices: int  # Notices
    noticed: Address[int]  # ring of the lengths of the MATCH chains that Python has not seen yet
    noticed_head: int
    noticed_tail: int
    noticed_keys: Address[bytes]  # ring of their keys
    noticed_keys_head: int
    noticed_keys_tail: int
    defers: int  # 1 = commands that need other members of a cluster wait for Python
    spares_stores: int  # 1 = its DELETEs cancel no STORE, and none cancels its own
    purges: int  # 1 = a STORE of a known key first waits for a purge of undecryptable frames
    unreadable: Address[bytes]  # Blocks.unreadable, or NULL
    classes: Address[bytes]  # Blocks.classes, or NULL
    stamps: Address[int]  # the address of each tier's STAMPS, by Depth
    reader: Address[Reader]  # NULL = the tier thread reads all blocks from SSD
    board: Address[Board]  # NULL = the agent works alone
    bell: Address[Bell]  # this lane's, on the board
    wanting: int  # number of commands that have a want
    wants_checked_at: int
    named_holders: Address[int]  # with the input HOLDER_FOUND: a boot number or 0 for each key
    busy_ns: int  # time in which the lane has worked, in this loop or in Python
    left_at: int  # time at which the loop last returned to Python
    owed_sleeps: int  # as a ``Spinner``
    offloads: int  # 1 = the lane has an offload server
    ciphers: Address[Ciphers]  # NULL = the lane has no cipher threads yet
    has_moved: int  # 1 = some connection has has_moved set
    transferred: int  # one bit for each offload workspace whose requests have completed
    turns: Address[Turn]  # a tree; NULL = the lane is not shared
    yielding_gap_ns: int  # as FairnessConfig.yielding_gap_us
    yielding_bytes: int  # as FairnessConfig.yielding_bytes
    claims: Address[Claims]  # NULL = no session has a limit of stored bytes
    has_held: int  # 1 = some command may be waiting for a quota
    writers_due_at: int  # time of the next look at STOREs that wait for a writer; 0 = there is none
    retry_at: int  # time at which work that was held back is looked at again; 0 = there is none
    reports: Address[Report]  # those that Python has not seen yet; NULL = none are wanted
    report_count: int
    marks: Address[Mark]  # those that Python has not seen yet; NULL = tracing is off
    mark_count: int
    sample: Address[Ring]  # the hit curve's sample
    recording: Address[Ring]  # or NULL
    attention: int  # 1 = the loop has left work for Python
    interrupt: int  # 1 = another thread wants the loop to return


SERVER = dtype_of(Server)


class Connection:
    """One session on a lane."""

    in_use: int
    index: int  # position of this record in the table
    serial: int
    session: int
    qp: int
    queue_depth: int
    row_count: int  # number of command rows, and of receive buffers
    capsules: Address[bytes]  # the receive buffers
    receive_lkey: int
    response_lkey: int
    commands: Address[Command]
    arrived: Address[Arrival]  # ring of capsules that wait for a free row
    arrived_head: int
    arrived_tail: int
    free: Address[int]  # stack of free command rows
    free_count: int
    returned: Address[int]  # stack of receive buffers to post again
    returned_count: int
    posted_as: Address[int]  # for each receive buffer, the value of receives_posted at its posting
    receives_posted: int
    outgoing: Address[int]  # ring of command rows that have READs or WRITEs to post
    outgoing_head: int
    outgoing_tail: int
    answered: Address[int]  # ring of command rows that have a response to post
    answered_head: int
    answered_tail: int
    posted_bytes: int  # payload in the send queue
    read_window_bytes: int  # replaces POSTED_BYTES for a STORE, unless the lane takes turns
    room: int  # free entries in the send queue
    posted: Address[Posted]  # ring of SEND_QUEUE_DEPTH
    posted_head: int
    posted_tail: int
    in_flight: int  # number of commands that move blocks or wait
    begun: int  # number of commands so far
    region_count: int
    region_rkeys: Address[int]  # three arrays, sorted by rkey
    region_starts: Address[int]
    region_sizes: Address[int]
    is_deregistering: int  # 1 = a deregistration waits for transfers to end
    has_moved: int  # 1 = some command has has_moved or has_read set
    has_contested: int  # 1 = some STORE may be waiting for another writer
    cancellations: int  # the store's count at a time after which the host has answered a READ
    has_pipeline: int  # 1 = the blocks of STOREs are encoded
    frame_bytes: int  # a frame has at most so many bytes,
    frame_bytes_per_mib: int  # and so many more for each MiB of its block
    wants_offload: int  # 1 = some command has wants_offload set
    keyring: Address[Keyring]  # the tenant's; NULL = the offload server decrypts all frames
    recipe: int  # the pipeline as cipher threads take it; 0 = the offload server encodes all blocks
    ciphering: Address[int]  # ring of command rows that have blocks for the cipher threads
    ciphering_head: int
    ciphering_tail: int
    route: Address[Route]  # whose wants this connection carries, or NULL
    has_due_wants: int  # 1 = the route may have wants to send
    trouble: int  # Trouble
    failed_status: int
    failed_slot: int
    touched: int  # 1 = there may be something to post
    tenant: Address[int]  # TENANT_WORDS words, which sessions of one tenant share
    is_counted: int  # 0 = its latencies and keys are not noted, as for a benchmark
    owner: int  # owner of the blocks that the session stores; 0 for tenants without a share
    customers: Address[Table]  # or NULL
    has_customers: int  # 1 = the session's namespace is by salt
    customer_bytes: int  # limit of stored bytes of its customers without an entry, or 0
    tenant_bits: int  # that its customers' ids must have, or ANY_TENANT
    denied: int  # one bit for each opcode that the session may not use, in the order of Opcode
    isolates_keys: int  # 1 = keys are rewritten with the tenant's digest
    digest_low: int
    digest_high: int
    max_age_s: int  # these two as in SessionTerms
    is_peer: int
    audit_every: int  # as SessionTerms.audit_every
    quota: Address[Quota]  # the tenant's, or NULL
    held: Address[int]  # ring of command rows that wait for the quota
    held_head: int
    held_tail: int
    leaf: int  # the session's node among the lane's turns
    active_until: int  # time until which the session counts as a rival of others
    released_at: int  # active_until at the last release of the buffers' memory
    moved_at: int  # last time at which a send completed, or no payload was posted


CONNECTION = dtype_of(Connection)


class Command:
    """One row of a connection's command table."""

    row: int  # position of this record in the table
    response: Address[bytes]  # the row's response buffer
    slots: Address[int]  # one word per key: its reserved or pinned slot, or -1
    ticket: Address[Ticket]  # the row's, for the room queue
    state: int  # CommandState
    number: int  # counts the commands of the session
    arrived_at: int
    buffer: int  # index of the receive buffer, which the command keeps until it responds
    capsule: Address[bytes]  # that buffer
    capsule_bytes: int
    status: int  # CommandStatus
    opcode: int
    command_flags: int
    command_id: int
    key_count: int
    part_offset: int  # start of the wanted part of each block, a step's length, or WHOLE
    next_key: int  # first key whose READs or WRITEs are not all posted
    next_offset: int  # bytes of that key that are posted
    cancellations: int  # the store's count when this STORE began to read
    push: Address[bytes]  # the capsule if its TCP push may serve the READs, else NULL
    joins_blocks: int  # 1 = neighbours share a request, so the NIC cannot sum each block
    has_moved: int  # 1 = cipher tasks or the offload server have ended, and the input MOVED is due
    has_frames: int  # 1 = a pinned block of this RETRIEVE has passed a pipeline, or needs a step
    wants_offload: int  # 1 = the offload server is to move the bytes, and has not been told
    open_tasks: int  # cipher tasks, and 1 more while the command is in the ring for them
    task_has_failed: int
    want: Address[Want]  # the first one that fetches this RETRIEVE's missing blocks, or NULL
    query: Address[Query]  # looks this command's keys up at other members; or NULL
    open_readings: int  # blocks that the lane is reading from SSD for this RETRIEVE
    has_read: int  # 1 = they have ended, and the input TIERS_DONE is due
    needs_tier_thread: int  # 1 = such a read has failed
    contested_key: int  # first key for whose other writer this STORE waits
    contested_until: int  # end of its patience with other writers; 0 = it has met none
    is_heartbeat: int
    is_check: int  # 1 = an EXIST whose keys do not count as lookups
    matched: int  # length of the prefix that a MATCH found
    waited_for: int  # Depth of the tier under which the latency is counted
    response_bytes: int
    quota: Address[Quota]  # in which the command is in flight, or NULL
    admitted_at: int  # end of its last wait for a quota, writer, piece or round; may be stale
    asked_bytes: int  # payload that the quota is charged at the start
    claimed_bytes: int  # room of the keys that wait for it, under a limit of stored bytes
    trace_high: int  # this and the next two words are the header's TRACE_BYTES
    trace_low: int
    parent_span: int  # 0 = the command is not traced


COMMAND = dtype_of(Command)


class Report:
    """A refused or sampled command."""

    session: int
    opcode: int
    key_count: int
    outcome: int


REPORT = dtype_of(Report)


class Mark:
    """A state in which a traced command has come to rest."""

    session: int
    number: int
    state: int
    at: int
    opcode: int
    key_count: int
    status: int
    waited_for: int
    trace_high: int
    trace_low: int
    parent_span: int


MARK = dtype_of(Mark)


class Arrival:
    """A received capsule that has no command row yet."""

    buffer: int
    length: int
    at: int


ARRIVAL = dtype_of(Arrival)


class Posted:
    """A posted response, or a chunk of READs or WRITEs with the range of payload that it moves."""

    requests: int
    payload: int
    row: int
    first_key: int
    first_offset: int
    end_key: int
    end_offset: int


POSTED = dtype_of(Posted)

server_at = accessor(Server)
connection_at = accessor(Connection)
command_at = accessor(Command)
report_at = accessor(Report)
mark_at = accessor(Mark)
arrival_at = accessor(Arrival)
posted_at = accessor(Posted)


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
    server: Address[Server]
    connections: Address[Connection]
    connection_count: int
