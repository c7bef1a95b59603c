"""The records by which lanes read blocks from SSD, linked by address as those of ``state`` are."""

from __future__ import annotations

from kvlane.kernels.native.rawmem import int_record, record_accessor

REQUEST_PAGES = 32
"""The pages of one request. Linux refuses RWF_NOWAIT for a request that it must split."""
QUEUE_DEPTH = 64
"""The most requests that a lane has in flight. A shallow device lowers its ``depth``."""
SUBMITTED_AT_ONCE = 8
SUMMED_AT_ONCE_BYTES = 128 << 10
"""This and the limit before it keep a turn of the loop short, for the commands that hit memory."""
READINGS = 512
PIECE_BLOCKS, PIECE_BYTES, PIECE_PART = 128, 8 << 20, 8
"""A command reads so much at a time, and at most this part of the top tier, or one longer block.
Meanwhile it sends the piece before."""
OPEN_BYTES = 32 << 20
"""No piece begins while a lane reads so much, or a quarter of the top tier."""
STALL_NS = 1_000_000_000
"""After so long without a completion, commands go to the tier thread, whose reads queue by SSD."""
WAITS, READS, GOES_ON, NEEDS_TIER_THREAD = range(4)
"""The next steps of a waiting command."""

SSD_TIER = int_record(
    "map",  # address of the MAP of the segments
    "locations",  # address of a location for each slot of the tier
    "shares",  # address of the first slot's share, as one byte; 0 = there are none
    "share_stride",
    "stamps",  # address of the tier's STAMPS
    "top_stamps",
    "guesses",  # address of the QUEUE of guesses; 0 = the lanes prefetch nothing
)
"""The part that all lanes share."""

READER = int_record(
    "attend",  # address of ``_waiter_kernels.ATTEND``
    "tier",  # address of the SSD_TIER
    "context",  # handle of the AIO context
    "io_submit",  # numbers of two system calls
    "io_getevents",
    "requests",  # address of SUBMITTED_AT_ONCE IOCB
    "request_addresses",
    "vectors",  # address of REQUEST_PAGES IOVEC for each of them
    "events",  # address of QUEUE_DEPTH IO_EVENT
    "no_wait",  # address of a timespec of zero
    "in_flight",  # requests
    "depth",  # limit of those, from 1 to QUEUE_DEPTH; Python may change it at any time
    "heard_at",  # last time at which a request completed, or none was in flight
    "readings",  # address of the READING table
    "free",  # stack of unused readings
    "free_count",
    "queued",  # ring of readings that have requests to submit
    "queued_head",
    "queued_tail",
    "arrived",  # ring of readings whose requests have all ended
    "arrived_head",
    "arrived_tail",
    "ended",  # list of readings that keep their pin until their command goes on
    "ended_count",
    "open_bytes",  # of the readings that have not ended
    "open_guesses",
    "waiters",  # list of WAITER, the oldest first
    "waiter_count",
    "waiter_size",
    "has_news",  # 1 = a command has begun to wait, or a reading has ended
    "look_at",  # time at which waiters are looked at without news; 0 = never
    "guess_at",  # the same for the guesses
    "slowest_ns",  # of the readings since Python last looked
    "promoted",
    "promoted_bytes",
    "prefetched",
    "prefetched_bytes",
    "failed",  # readings that were left to the tier thread to repeat
    "io_errors",  # requests that Linux has refused, or not filled
)
"""One lane's part."""

READING = int_record(
    "begun_at",  # 0 = it is unused, or has ended
    "source",  # slot of the block in the SSD tier
    "source_generation",
    "owner",
    "length",
    "checksum",
    "location",
    "page",  # first page of the record in its segment
    "slot",  # reserved and pinned in the top tier
    "address",
    "next_page",  # first page of the next request, counted from the block's start
    "in_flight",  # requests, and 1 more while it is queued
    "has_failed",
    "summed_bytes",
    "crc",
    "is_guess",
    *("connection", "serial", "row", "number"),  # its command, unless it is a guess
)
"""A block on its way from SSD into the top tier."""

WAITER = int_record("connection", "serial", "row", "number", "since")
"""A RETRIEVE whose next piece has not begun."""

ssd_tier_at = record_accessor(SSD_TIER)
reader_at = record_accessor(READER)
reading_at = record_accessor(READING)
waiter_at = record_accessor(WAITER)
