"""The records that the target's kernels share with Python.

A *list* is two words, its first and its last command. A command is on one list at most.
"""

from __future__ import annotations

from enum import IntEnum, auto
from functools import cache
from typing import Any

import numpy as np

from dpu_agent.base._ticket_kernels import Gate
from dpu_agent.cache.stamps import Order
from dpu_agent.nvmeof.limits import IN_CAPSULE_BYTES, MAX_QUEUE_ENTRIES, MAX_VALUE_BYTES
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, Function, dtype_of
from kvlane.transport.verbs.records import RecvWr, Wc


class Target:
    """The state that the bridges of all lanes share."""

    is_python_wanted: int
    first: Address[Bridge]  # its lane runs all Python of the target, and drives the RDMA port
    step: Address[Function]  # Python's function (now), which is due at python_at
    python_at: int
    control_fd: int  # readable when a host calls
    event_words: int  # the layout of struct epoll_event, in 32-bit words
    event_fd_at: int
    bridges: Address[int]  # the address of each lane's Bridge
    lane_count: int
    value_bytes: int
    has_files: int
    takes_delete: int
    refusals: Address[int]  # counts persistent blocks that have found no room; NULL without SSDs
    aes: Address[Function]  # see ``libraries``
    crc32c: Address[Function]
    nic: int
    nic_progress: Address[Function]
    nic_poll_cq: Address[Function]
    nic_post_send: Address[Function]
    nic_post_recv: Address[Function]
    nic_sleep: Address[Function]
    nic_idle: Address[Function]  # like ``nic_sleep``, for a port that has been quiet for a while
    cq: int  # 0 without an RDMA port
    links: Address[int]  # the address of each RDMA connection's Queue, or 0
    link_count: int
    posted_at: int
    worked_at: int
    work: Address[Wc]  # WORK_BYTES for completions, and for requests behind them


class Bridge:
    """One lane's part of the target."""

    # The lane's thread alone uses these.
    responded: Address[Command]  # list of the commands whose capsule has its response
    responded_last: Address[Command]
    waiting: Address[Command]  # list of those that wait for a buffer, a turn or a credit
    waiting_last: Address[Command]
    completions: Address[int]  # a ring, with COMPLETION_WORDS for each
    completion_head: int
    completion_tail: int
    completion_room: int
    owed_sleeps: int  # as a ``Spinner``
    # These need no lock.
    has_news: int
    is_asleep: int
    address: Address[Bridge]
    target: Address[Target]
    gate: Address[Gate]
    epoll_fd: int
    bell: int
    copier: Address[Function]  # the arena's, or NULL
    # The lock at ``gate`` guards the rest, and the bridge's queues and commands.
    ready: Address[Command]
    ready_last: Address[Command]
    passed: Address[Command]  # list of the commands that Python must look at
    passed_last: Address[Command]
    has_closings: int  # whether it must look at the queues' phases
    queues: Address[int]  # the address of each Queue
    queue_count: int
    stocks: Address[Stock]  # for each size, one over TCP and one over RDMA
    scratch: Address[int]  # SCRATCH_BYTES
    now: int
    polled_at: int
    failed_commands: int


class Stock:
    """Idle buffers of one size. Each begins with the address of the next and its own lkey."""

    first: Address[int]
    idle: int
    least: int  # the lowest count since Python has last taken buffers back


class Controller:
    """The part of a controller that the lanes of its queues use."""

    buffer_bytes: int
    is_enabled: int
    heard_at: int
    forgiving: Address[bytes]  # by namespace id; set if the Delete of a missing key succeeds


class Session:
    """A controller's session with the agent, for one namespace and in one lane."""

    bridge: Address[Bridge]
    id: int
    is_open: int
    is_persistent: int
    order: Address[Order]  # the member's; NULL = the agent works alone
    places: Address[int]  # the namespace's table; see ``values.Values.key_table``
    turns: Address[int]  # the namespace's tickets; see ``values.Values.tickets``
    credits: Address[int]  # a stack of free command ids
    credit_count: int
    awaited: Address[int]  # the address of each id's Command, or 0
    receives: Address[RecvWr]  # a ring
    receive_head: int
    receive_tail: int
    receive_room: int


class Queue:
    """A host's submission and completion queue, with their connection."""

    free: Address[Command]
    free_last: Address[Command]
    outgoing: Address[Command]  # list of the commands that have something to send
    outgoing_last: Address[Command]
    posted: Address[Command]  # list of those with the NIC
    posted_last: Address[Command]
    address: Address[Queue]
    bridge: Address[Bridge]
    commands: Address[Command]  # ROW_COUNT rows, which lie COMMAND_BYTES apart
    is_rdma: int
    controller: Address[Controller]
    number: int
    entries: int
    is_ready: int  # whether the lane may run commands without Python
    sessions: Address[int]  # the address of each namespace id's Session, or 0
    taken: int
    open: int
    moved_at: int
    phase: int
    cause: int
    detail: int
    wanted: int  # a ``Wanted``, which Python sets
    is_dropped: int  # whether the transport is gone
    # TCP
    fd: int
    digests: int
    alignment: int
    is_readable: int
    is_blocked: int
    has_hung_up: int
    is_shut: int
    inbox: Address[bytes]
    filled: int
    header: Address[int]  # an aligned copy of the header being read
    asked: int  # the number of R2Ts whose data has not arrived
    receiving: Address[Command]  # the command and the range of a data PDU
    piece_at: int
    piece_end: int
    # RDMA
    qp: int
    work_id: int
    lkey: int
    posted_count: int
    is_due: int


class Command:
    """An NVMe command, at the start of one of its queue's rows."""

    next: Address[Command]
    address: Address[Command]
    queue: Address[Queue]
    index: int
    state: int
    is_pythons: int  # whether Python runs it
    inline: Address[bytes]
    inline_bytes: int
    is_damaged: int
    payload: Address[bytes]
    payload_bytes: int
    lkey: int
    moved_bytes: int  # of the payload that have arrived, or of the PDUs that have left
    buffer_bytes: int  # that it has of its controller's allowance
    buffer: Address[int]  # from the stock, or NULL
    status: int
    result: int
    head_bytes: int  # of its PDUs
    tail_at: Address[bytes]
    tail_bytes: int
    session: Address[Session]
    turn: Address[int]
    ticket: int
    credit: int
    step: int  # see ``_value_kernels``
    asked: int
    old: int
    new: int
    capsule_status: int  # of the last response; ``reply`` is the start of its results
    reply: int
    stamp: int  # of the first block here among the keys of a member's FIND
    tries: int  # see ``_member_kernels``; a Store that has begun must be ended
    is_storing: int
    refusals: int  # the count at the target's ``refusals`` when it began
    zero: int


TARGET = dtype_of(Target)
BRIDGE = dtype_of(Bridge)
STOCK = dtype_of(Stock)
CONTROLLER = dtype_of(Controller)
SESSION = dtype_of(Session)
QUEUE = dtype_of(Queue)
COMMAND = dtype_of(Command)

ENTRY_AT, KEYS_AT, HEAD_AT, TAIL_AT, COMMAND_BYTES = 320, 384, 544, 704, 768
"""Behind a COMMAND lie its 64 bytes, five keys of blocks, and what it sends around its payload."""
assert COMMAND.itemsize <= ENTRY_AT

COMMAND_COUNT = 2 * MAX_QUEUE_ENTRIES
GREETING, FAREWELL, ROW_COUNT = COMMAND_COUNT, COMMAND_COUNT + 1, COMMAND_COUNT + 2
"""Two rows behind a queue's commands carry an ICResp or an RDMA probe, and a termination."""
SIZE_COUNT = (MAX_VALUE_BYTES // IN_CAPSULE_BYTES).bit_length()
TURN_COUNT = 1 << 16
INBOX_BYTES, HEADER_BYTES, SCRATCH_BYTES, WORK_BYTES = 128 << 10, 256, 4096, 16 << 10
MARKS_AT, LENGTH_BYTES = 256, 288
"""A namespace has for each key length an AES schedule, three marks and the tenant's word."""
POSTED = 32
"""The most transfers and answers that one queue has with the NIC; each takes two requests."""
SLOT_BITS, LINK_BITS = 16, 8
"""A work id is a serial number, a position in ``links``, and a receive buffer or ``SEND_SLOT``."""
SEND_SLOT = (1 << SLOT_BITS) - 1


class State(IntEnum):
    """The state of a command, in the order in which one passes them."""

    FREE = 0
    ARRIVED = auto()
    ADMITTED = auto()
    """It is valid and has its session."""
    UNBUFFERED = auto()
    """Python must lend it a buffer."""
    BUFFERED = auto()
    ASKING = auto()
    """Its R2T or READ is to be sent."""
    RECEIVING = auto()
    FETCHED = auto()
    QUEUED = auto()
    """It waits for its key's turn, and then for a credit."""
    SUBMITTING = auto()
    IN_LANE = auto()
    RESPONDED = auto()
    WITH_MEMBER = auto()
    """The cluster's member takes one of its steps."""
    ANSWERING = auto()
    ANSWERED = auto()
    CUT_OFF = auto()
    """Its connection has ended."""
    ENDED = auto()


class Phase(IntEnum):
    """The state of a connection."""

    OPEN = 0
    CLOSED = auto()
    IDLE = auto()
    """It is closed, and its last command has ended."""


class Wanted(IntEnum):
    """Python's request to a connection's lane."""

    NOTHING = 0
    PROBE = auto()
    CLOSE = auto()
    DROP = auto()


class Cause(IntEnum):
    """The reason for which a lane has closed a connection."""

    IN_ORDER = 0
    CUT_PDU = auto()
    TERMINATED = auto()
    FATAL_PDU = auto()
    WORK_REQUEST = auto()
    OVERRUN = auto()
    POSTING = auto()


@cache
def structure_of(record: np.dtype[Any]) -> Any:
    """Return a record's ctypes structure, whose fields Python reaches faster than numpy's."""
    return np.ctypeslib.as_ctypes_type(record)


class OwnedRecord:
    """A record, and the memory that its fields point to. Both live as long as this object."""

    def __init__(self, record: np.dtype[Any]) -> None:
        self._arrays: list[Any] = []
        self.address: Address[Any] = self.keep(np.zeros(1, record))
        self.fields = structure_of(record).from_address(self.address)

    def keep(self, array: Any) -> Address[Any]:
        """Keep an array alive, and return its address."""
        self._arrays.append(array)
        return Address(array.ctypes.data)

    def words(self, count: int) -> Address[int]:
        """Return the address of new zeroed words."""
        return self.keep(np.zeros(count, np.int64))


target_at = accessor(Target)
bridge_at = accessor(Bridge)
stock_at = accessor(Stock)
controller_at = accessor(Controller)
session_at = accessor(Session)
queue_at = accessor(Queue)
command_at = accessor(Command)
order_at = accessor(Order)
