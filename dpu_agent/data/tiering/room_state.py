"""The records and the deadlines of the room queue."""

from __future__ import annotations

from dpu_agent.base._ticket_kernels import Gate
from dpu_agent.cache._slot_kernels import Ledger
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, dtype_of
from kvlane.limits import MAX_PATIENCE_MS

LONGEST_WAIT_NS = 2_000_000_000
"""The wait above a full or stalled tier after which blocks are dropped. The same time limits a
DELETE's wait for space in the files."""
PATIENCE_NS = MAX_PATIENCE_MS * 1_000_000
ABSENT_NS = 1_000_000_000
"""A client that has not polled for so long is passed over."""
LANE_POLL_NS = 250_000
LOOK_AGAIN_NS = 5_000_000
"""The tier thread's polling interval; room can become free without waking it."""
ALL_CONNECTIONS = -1


class RoomQueue:
    """The tickets that wait for one store's room."""

    ledger: Address[Ledger]  # of the store whose room is given out
    waiting: Address[int]  # that ledger's count of waiters
    gate: Address[Gate]  # guards the tickets and the next five fields
    oldest: Address[Ticket]  # or NULL
    youngest: Address[Ticket]
    tickets: int
    promotions: int  # tickets of promotions that lack room
    awaited_bytes: int
    short_below_bytes: int  # a lane that sees less free room wakes the tier thread
    will_wake: int  # 1 = a write's end or a lane wakes it anyway, so a new ticket need not
    wake_fd: int  # its eventfd, or -1
    wakes: int  # by lanes; two at the same time may count as one


class RoomClient:
    """A thread that has tickets: a lane, or the tier thread. Only that thread writes the record."""

    queue: Address[RoomQueue]
    is_lane: int
    tickets: int
    polled_at: int
    poll_at: int  # time of a lane's next poll; 0 = at once
    due_at: int  # none of its tickets is overdue before this time


class Ticket:
    """A place in the queue. Its client owns the memory, and keeps it until the ticket has left."""

    client: Address[RoomClient]  # NULL = the ticket is not queued
    older: Address[Ticket]  # its neighbours, or NULL
    younger: Address[Ticket]
    next_turn: Address[Ticket]  # the next ticket in the result of ``poll``, or NULL
    since: int
    patience_ns: int  # the longest wait; 0 = PATIENCE_NS
    first_bytes: int  # room of the next block; 0 = a promotion waits for a writer of its key
    all_bytes: int  # room of all blocks that have none yet
    is_promotion: int
    lacks_hole: int  # 1 = enough bytes were free at its last turn, but pins lay between them
    connection: int  # this and the row name a lane's STORE
    row: int


ROOM_QUEUE = dtype_of(RoomQueue)
ROOM_CLIENT = dtype_of(RoomClient)
TICKET = dtype_of(Ticket)

queue_at = accessor(RoomQueue)
client_at = accessor(RoomClient)
ticket_at = accessor(Ticket)
