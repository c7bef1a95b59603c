"""The records and the deadlines of the room queue."""

from __future__ import annotations

from kvlane.kernels.native.rawmem import int_record, record_accessor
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

ROOM_QUEUE = int_record(
    "ledger",  # address of the LEDGER of the store whose room is given out
    "waiting",  # address of that ledger's count of waiters
    "gate",  # address of the lock that guards the tickets and the next five fields
    "oldest",  # address of a TICKET, or 0
    "youngest",
    "tickets",
    "promotions",  # tickets of promotions that lack room
    "awaited_bytes",
    "short_below_bytes",  # a lane that sees less free room wakes the tier thread
    "will_wake",  # 1 = a write's end or a lane wakes it anyway, so a new ticket need not
    "wake_fd",  # its eventfd, or -1
    "wakes",  # by lanes; two at the same time may count as one
)

ROOM_CLIENT = int_record(
    "queue",  # address of the ROOM_QUEUE
    "is_lane",
    "tickets",
    "polled_at",
    "poll_at",  # time of a lane's next poll; 0 = at once
    "due_at",  # none of its tickets is overdue before this time
)
"""A thread that has tickets: a lane, or the tier thread. Only that thread writes the record."""

TICKET = int_record(
    "client",  # address of the ROOM_CLIENT; 0 = the ticket is not queued
    "older",  # addresses of its neighbours, or 0
    "younger",
    "next_turn",  # address of the next ticket in the result of ``poll``, or 0
    "since",
    "patience_ns",  # the longest wait; 0 = PATIENCE_NS
    "first_bytes",  # room of the next block; 0 = a promotion waits for a writer of its key
    "all_bytes",  # room of all blocks that have none yet
    "is_promotion",
    "lacks_hole",  # 1 = enough bytes were free at its last turn, but pins lay between them
    "connection",  # this and the row name a lane's STORE
    "row",
)
"""A place in the queue. Its client owns the memory, and keeps it until the ticket has left."""

queue_at = record_accessor(ROOM_QUEUE)
client_at = record_accessor(ROOM_CLIENT)
ticket_at = record_accessor(TICKET)
