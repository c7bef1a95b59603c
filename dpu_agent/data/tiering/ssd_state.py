"""The records by which lanes read blocks from SSD, linked by address as those of ``state`` are."""

from __future__ import annotations

from dpu_agent.cache.stamps import StampsRecord
from dpu_agent.data.tiering._guess_queue_kernels import Queue
from dpu_agent.segments.reads._map_kernels import Map
from dpu_agent.segments.reads.aio import Iocb, IoEvent, Iovec
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, Function, dtype_of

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


class SsdTier:
    """The part that all lanes share."""

    map: Address[Map]
    locations: Address[int]  # a location for each slot of the tier
    shares: Address[bytes]  # the first slot's share, as one byte; NULL = there are none
    share_stride: int
    stamps: Address[StampsRecord]
    top_stamps: Address[StampsRecord]
    guesses: Address[Queue]  # NULL = the lanes prefetch nothing


class Reader:
    """One lane's part."""

    attend: Address[Function]  # ``_waiter_kernels.ATTEND``
    tier: Address[SsdTier]
    context: int  # handle of the AIO context
    io_submit: int  # numbers of two system calls
    io_getevents: int
    requests: Address[Iocb]  # SUBMITTED_AT_ONCE of them
    request_addresses: Address[int]
    vectors: Address[Iovec]  # REQUEST_PAGES for each request
    events: Address[IoEvent]  # QUEUE_DEPTH of them
    no_wait: Address[int]  # a timespec of zero
    in_flight: int  # requests
    depth: int  # limit of those, from 1 to QUEUE_DEPTH; Python may change it at any time
    heard_at: int  # last time at which a request completed, or none was in flight
    readings: Address[Reading]
    free: Address[int]  # stack of unused readings
    free_count: int
    queued: Address[int]  # ring of readings that have requests to submit
    queued_head: int
    queued_tail: int
    arrived: Address[int]  # ring of readings whose requests have all ended
    arrived_head: int
    arrived_tail: int
    ended: Address[int]  # list of readings that keep their pin until their command goes on
    ended_count: int
    open_bytes: int  # of the readings that have not ended
    open_guesses: int
    waiters: Address[Waiter]  # the oldest first
    waiter_count: int
    waiter_size: int
    has_news: int  # 1 = a command has begun to wait, or a reading has ended
    look_at: int  # time at which waiters are looked at without news; 0 = never
    guess_at: int  # the same for the guesses
    slowest_ns: int  # of the readings since Python last looked
    promoted: int
    promoted_bytes: int
    prefetched: int
    prefetched_bytes: int
    failed: int  # readings that were left to the tier thread to repeat
    io_errors: int  # requests that Linux has refused, or not filled


class Reading:
    """A block on its way from SSD into the top tier."""

    begun_at: int  # 0 = it is unused, or has ended
    source: int  # slot of the block in the SSD tier
    source_generation: int
    owner: int
    length: int
    checksum: int
    location: int
    page: int  # first page of the record in its segment
    slot: int  # reserved and pinned in the top tier
    address: Address[bytes]
    next_page: int  # first page of the next request, counted from the block's start
    in_flight: int  # requests, and 1 more while it is queued
    has_failed: int
    summed_bytes: int
    crc: int
    is_guess: int
    connection: int  # its command, unless it is a guess
    serial: int
    row: int
    number: int


class Waiter:
    """A RETRIEVE whose next piece has not begun."""

    connection: int
    serial: int
    row: int
    number: int
    since: int


SSD_TIER = dtype_of(SsdTier)
READER = dtype_of(Reader)
READING = dtype_of(Reading)
WAITER = dtype_of(Waiter)

ssd_tier_at = accessor(SsdTier)
reader_at = accessor(Reader)
reading_at = accessor(Reading)
waiter_at = accessor(Waiter)
