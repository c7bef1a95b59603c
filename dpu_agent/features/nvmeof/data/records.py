"""The records that the target's kernels share with Python. Fields that name a record are addresses.

A *list* is two words, its first and its last command. A command is on one list at most.
"""

from __future__ import annotations

from enum import IntEnum, auto
from functools import cache
from typing import Any

import numpy as np

from dpu_agent.cache.stamps import ORDER
from dpu_agent.features.nvmeof.limits import IN_CAPSULE_BYTES, MAX_QUEUE_ENTRIES, MAX_VALUE_BYTES
from kvlane.kernels.native.rawmem import int_record, record_accessor

TARGET = int_record(
    "is_python_wanted",
    "first",  # the BRIDGE whose lane runs all Python of the target, and drives the RDMA port
    "step",  # Python's function (now), which is due at python_at
    "python_at",
    "control_fd",  # readable when a host calls
    *("event_words", "event_fd_at"),  # the layout of struct epoll_event, in 32-bit words
    *("bridges", "lane_count"),  # the BRIDGE of each lane
    *("value_bytes", "has_files", "takes_delete"),
    "refusals",  # the count of persistent blocks that have found no room; 0 without SSDs
    *("aes", "crc32c"),  # see ``libraries``
    *("nic", "nic_progress", "nic_poll_cq", "nic_post_send", "nic_post_recv", "nic_sleep"),
    "nic_idle",  # like ``nic_sleep``, for a port that has been quiet for a while
    "cq",  # 0 without an RDMA port
    "links",  # the QUEUE of each RDMA connection, or 0
    "link_count",
    *("posted_at", "worked_at"),
    "work",  # WORK_BYTES for requests and completions
)
BRIDGE = int_record(
    # The lane's thread alone uses these.
    *("responded", "responded_last"),  # list of the commands whose capsule has its response
    *("waiting", "waiting_last"),  # list of those that wait for a buffer, a turn or a credit
    *("completions", "completion_head", "completion_tail", "completion_room"),
    # These need no lock.
    *("has_news", "is_asleep"),
    *("address", "target", "gate", "epoll_fd", "bell", "copier"),
    # The lock at ``gate`` guards the rest, and the bridge's queues and commands.
    *("ready", "ready_last"),
    *("passed", "passed_last"),  # list of the commands that Python must look at
    "has_closings",  # whether it must look at the queues' phases
    *("queues", "queue_count"),
    "stocks",  # STOCK records, for each size over TCP and over RDMA
    "scratch",  # SCRATCH_BYTES
    *("now", "polled_at"),
    "failed_commands",
)
STOCK = int_record("first", "idle", "least")
"""Idle buffers of one size. Each begins with the address of the next and its own lkey. ``least`` is
the lowest count since Python has last taken buffers back."""
CONTROLLER = int_record("buffer_bytes", "is_enabled", "heard_at", "forgiving")
"""``forgiving`` has a byte for each namespace id, set if the Delete of a missing key succeeds."""
SESSION = int_record(
    *("bridge", "id", "is_open", "is_persistent"),
    "order",  # the member's ORDER; 0 = the agent works alone
    "places",  # the namespace's table; see ``keys.KeyMap.table``
    "turns",  # the namespace's tickets; see ``values.Values.tickets``
    *("credits", "credit_count"),  # a stack of free command ids
    "awaited",  # the COMMAND of each id, or 0
    *("receives", "receive_head", "receive_tail", "receive_room"),  # a ring of RECV_WR
)
QUEUE = int_record(
    *("free", "free_last"),
    *("outgoing", "outgoing_last"),  # list of the commands that have something to send
    *("posted", "posted_last"),  # list of those with the NIC
    *("address", "bridge", "commands", "is_rdma"),
    *("controller", "number", "entries"),
    "is_ready",  # whether the lane may run commands without Python
    "sessions",  # the SESSION of each namespace id, or 0
    *("taken", "open", "moved_at"),
    *("phase", "cause", "detail"),
    "wanted",  # a ``Wanted``, which Python sets
    "is_dropped",  # whether the transport is gone
    # TCP
    *("fd", "digests", "alignment"),
    *("is_readable", "is_blocked", "has_hung_up", "is_shut"),
    *("inbox", "filled"),
    "header",  # an aligned copy of the header being read
    "asked",  # the number of R2Ts whose data has not arrived
    *("receiving", "piece_at", "piece_end"),  # the COMMAND and the range of a data PDU
    # RDMA
    *("qp", "work_id", "lkey", "posted_count", "is_due"),
)
COMMAND = int_record(
    *("next", "address", "queue", "index", "state"),
    "is_pythons",  # whether Python runs it
    *("inline", "inline_bytes", "is_damaged"),
    *("payload", "payload_bytes", "lkey"),
    "moved_bytes",  # of the payload that have arrived, or of the PDUs that have left
    "buffer_bytes",  # that it has of its controller's allowance
    "buffer",  # from the stock, or 0
    *("status", "result"),
    *("head_bytes", "tail_at", "tail_bytes"),  # of its PDUs
    *("session", "turn", "ticket", "credit"),
    *("step", "asked", "old", "new"),  # see ``_value_kernels``
    *("capsule_status", "reply"),  # of the last response; ``reply`` is the start of its results
    "stamp",  # of the first block here among the keys of a member's FIND
    *("tries", "is_storing"),  # see ``_member_kernels``; a Store that has begun must be ended
    "refusals",  # the count at the target's ``refusals`` when it began
    "zero",
)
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
        self.address = self.keep(np.zeros(1, record))
        self.fields = structure_of(record).from_address(self.address)

    def keep(self, array: Any) -> int:
        """Keep an array alive, and return its address."""
        self._arrays.append(array)
        return int(array.ctypes.data)

    def words(self, count: int) -> int:
        """Return the address of new zeroed words."""
        return self.keep(np.zeros(count, np.int64))


target_at, bridge_at, stock_at = map(record_accessor, (TARGET, BRIDGE, STOCK))
controller_at, session_at = map(record_accessor, (CONTROLLER, SESSION))
queue_at, command_at, order_at = map(record_accessor, (QUEUE, COMMAND, ORDER))
