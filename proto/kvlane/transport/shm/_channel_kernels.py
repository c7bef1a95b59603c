"""DMA channels: the calling thread and helper threads copy the pieces of one job together.

The ticket word holds the piece count and the next index. A thread claims a piece by incrementing it
and checks the value that it replaced, so a stale view does no harm. A job is not replaced until all
its pieces are done. The caller waits only for helpers that have claimed a piece.
"""

from __future__ import annotations

from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels import _summed_copy_kernels as summed_copy
from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native._clock_kernels import SCRATCH_WORDS, monotonic_ns
from kvlane.kernels.native._crc_shift_kernels import appended
from kvlane.kernels.native._eventfd_kernels import ring, silence
from kvlane.kernels.native._scheduling_kernels import UNYIELDING_NS, try_spinning, yield_core
from kvlane.kernels.native.atomics import (
    fetch_add,
    full_fence,
    load_acquire,
    spin_hint,
    store_release,
)
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import (
    accessor,
    array_accessor,
    copy,
    copy_past_cache,
    crc32,
    stack_words,
)
from kvlane.kernels.native.records import Address, Function, dtype_of, field
from kvlane.limits import MAX_CHANNELS

LARGE_BYTES = 128 << 10
"""Shorter copies finish before another core could join."""
MIN_PIECE_BYTES = 32 << 10
PIECES_PER_CHANNEL = 2
"""With two pieces each, other threads can take over half of a delayed thread's work."""
_PIECE_ALIGNMENT = 4096

MAX_PIECES = MAX_CHANNELS * PIECES_PER_CHANNEL

MAX_RELUCTANCE = 15

NONE = -1
"""No piece is left."""
_COUNT_SHIFT = 32
_NEXT_MASK = (1 << _COUNT_SHIFT) - 1

_LINE_WORDS = 8


class Channels:
    """The current job of a device's DMA channels, and the state of their helpers."""

    ticket: int  # piece count << 32 | next index
    _far_from_ticket: NDArray[np.int64] = field(("i8", _LINE_WORDS - 1))
    done: int  # pieces that are copied
    _far_from_done: NDArray[np.int64] = field(("i8", _LINE_WORDS - 1))
    destination: Address[bytes]
    source: Address[bytes]
    length: int
    piece: int  # bytes per piece; the last may be shorter
    summed: int  # 1: each piece is summed
    _far_from_job: NDArray[np.int64] = field(("i8", _LINE_WORDS - 5))
    sums: NDArray[np.int64] = field(("i8", MAX_PIECES))  # the CRC-32 of each piece
    count: int  # channels, including the calling thread
    started: int  # 1: starting the helpers has been attempted
    start: Address[Function]  # the callback that starts the helpers
    helpers: int  # number of running helpers
    table: Address[Helper]  # one per helper
    closing: int  # 1: the helpers must exit
    reluctance: int  # back-off: the value of ``alone`` after the next wake-up
    alone: int  # jobs left before helpers are woken again
    jobs: int
    wakes: int


CHANNELS = dtype_of(Channels)


class Helper:
    """The state of one helper thread, in cache lines of its own."""

    asleep: int  # 1: the helper needs a wake-up
    event_fd: int
    patience_ns: int  # time to spin before sleeping
    pieces: int  # pieces copied so far
    sleeps: int
    owed_sleeps: int  # as a ``Spinner``
    scratch: NDArray[np.int64] = field(("i8", SCRATCH_WORDS))
    _end: NDArray[np.int64] = field(("i8", 2 * _LINE_WORDS - 6 - SCRATCH_WORDS))


HELPER = dtype_of(Helper)


_sums_at = array_accessor(np.dtype(np.uint32))


def _offset(record: np.dtype[Any], name: str) -> int:
    assert record.fields is not None
    return int(record.fields[name][1])


_TICKET = _offset(CHANNELS, "ticket")
_DONE = _offset(CHANNELS, "done")
_DESTINATION = _offset(CHANNELS, "destination")
_SOURCE = _offset(CHANNELS, "source")
_LENGTH = _offset(CHANNELS, "length")
_PIECE = _offset(CHANNELS, "piece")
_SUMMED = _offset(CHANNELS, "summed")
_SUMS = _offset(CHANNELS, "sums")
_CLOSING = _offset(CHANNELS, "closing")
_ASLEEP = _offset(HELPER, "asleep")
_SCRATCH = _offset(HELPER, "scratch")
_HELPER_BYTES = int(HELPER.itemsize)

MIN_PATIENCE_NS = 5_000
MAX_PATIENCE_NS = 60_000
_LEAST_UNCACHED_BYTES = 64 << 10
_LOOKS_PER_CLOCK = 32
_LOOKS_BEFORE_YIELD = 4096

channels_at = accessor(Channels)
helper_at = accessor(Helper)


@kernel
def copy_shared(
    channels: Address[Channels],
    destination: Address[bytes],
    source: Address[bytes],
    length: int,
    word: Address[np.uint32],
) -> None:
    """Copy a range, on all channels if large. Continue the CRC-32 at ``word``, unless it is 0."""
    check(length >= 0)
    record = channels_at(channels, 0)
    overlap = abs(destination - source) < length
    if length < LARGE_BYTES or record.count < 2 or overlap:
        _copy_alone(destination, source, length, word)
        return
    if record.started == 0:
        call(record.start, 0, 0, 0, 0)
    if record.helpers == 0:
        _copy_alone(destination, source, length, word)
        return
    pieces, own = publish(channels, destination, source, length, word != 0), 0
    wake(channels, pieces - 1)
    while copy_piece(channels):
        own += 1
    _await_done(channels, pieces)
    if own < pieces:
        record.reluctance = record.alone = 0
    if word != 0:
        _sums_at(word, 1)[0] = _continued(channels, int(_sums_at(word, 1)[0]), pieces)


@kernel
def _copy_alone(
    destination: Address[bytes], source: Address[bytes], length: int, word: Address[np.uint32]
) -> None:
    if abs(destination - source) < length:
        copy(destination, source, length)
        sum_over(word, destination, length)
    elif word == 0:
        _copy_apart(destination, source, length)
    else:
        _sums_at(word, 1)[0] = copy_and_sum(int(_sums_at(word, 1)[0]), destination, source, length)


@kernel
def _copy_apart(destination: Address[bytes], source: Address[bytes], length: int) -> None:
    """A copy past the cache does not read its destination first, and is up to 1.6 times as fast."""
    if length < _LEAST_UNCACHED_BYTES:
        copy(destination, source, length)
    else:
        copy_past_cache(destination, source, length)
        full_fence()


@kernel
def _continued(channels: Address[Channels], crc: int, pieces: int) -> int:
    """Append the pieces' checksums to ``crc``."""
    record, value = channels_at(channels, 0), as_int(crc)
    check(record.summed != 0)
    check((pieces - 1) * record.piece < record.length <= pieces * record.piece)
    for index in range(pieces):
        nbytes = min(record.piece, record.length - index * record.piece)
        value = as_int(appended(value, load_acquire(channels + _SUMS + 8 * index), nbytes))
    return int(value)


@kernel
def publish(
    channels: Address[Channels],
    destination: Address[bytes],
    source: Address[bytes],
    length: int,
    summed: bool,
) -> int:
    """Offer a job to the helpers; return its piece count. The previous job must be done."""
    record = channels_at(channels, 0)
    share = -(-length // (record.count * PIECES_PER_CHANNEL)) + _PIECE_ALIGNMENT - 1
    piece = max(share // _PIECE_ALIGNMENT * _PIECE_ALIGNMENT, MIN_PIECE_BYTES)
    pieces = (length + piece - 1) // piece
    check(0 < pieces <= MAX_PIECES)
    if CHECKS:  # the previous job is done
        check(load_acquire(channels + _DONE) == load_acquire(channels + _TICKET) >> _COUNT_SHIFT)
    store_release(channels + _DESTINATION, destination)
    store_release(channels + _SOURCE, source)
    store_release(channels + _LENGTH, length)
    store_release(channels + _PIECE, piece)
    store_release(channels + _SUMMED, 1 if summed else 0)
    store_release(channels + _DONE, 0)
    store_release(channels + _TICKET, pieces << _COUNT_SHIFT)
    record.jobs += 1
    return int(pieces)


@kernel
def wake(channels: Address[Channels], most: int) -> None:
    """Wake up to ``most`` sleeping helpers.

    A wake-up costs as much as copying a few pages, so this backs off until a helper gets a piece.
    """
    record = channels_at(channels, 0)
    if record.alone > 0:
        record.alone -= 1
        return
    full_fence()
    woken = 0
    for index in range(min(record.helpers, most)):
        address = record.table + index * _HELPER_BYTES
        if load_acquire(address + _ASLEEP) != 0:
            store_release(address + _ASLEEP, 0)
            scratch = stack_words(1)
            ring(helper_at(record.table, index).event_fd, scratch.ctypes.data)
            woken += 1
    if woken > 0:
        record.wakes += 1
        record.alone = record.reluctance
        record.reluctance = min(2 * record.reluctance + 1, MAX_RELUCTANCE)


@kernel
def has_pieces(channels: Address[Channels]) -> bool:
    """Whether there was a piece to claim a moment ago."""
    ticket = load_acquire(channels + _TICKET)
    return bool(ticket & _NEXT_MASK < ticket >> _COUNT_SHIFT)


@kernel
def claim(channels: Address[Channels]) -> int:
    """Claim a piece of the current job; return its index, or ``NONE``."""
    if not has_pieces(channels):  # checking first keeps late claims from overflowing the index
        return NONE
    ticket = fetch_add(channels + _TICKET, 1)
    index = ticket & _NEXT_MASK
    return int(index) if index < ticket >> _COUNT_SHIFT else NONE


@kernel
def copy_claimed(channels: Address[Channels], index: int) -> None:
    piece = load_acquire(channels + _PIECE)
    offset = index * piece
    nbytes = min(piece, load_acquire(channels + _LENGTH) - offset)
    check(0 <= index < MAX_PIECES and nbytes > 0)
    source: Address[bytes] = Address(load_acquire(channels + _SOURCE) + offset)
    destination: Address[bytes] = Address(load_acquire(channels + _DESTINATION) + offset)
    if load_acquire(channels + _SUMMED) != 0:
        store_release(channels + _SUMS + 8 * index, copy_and_sum(0, destination, source, nbytes))
    else:
        _copy_apart(destination, source, nbytes)
    fetch_add(channels + _DONE, 1)


@kernel
def copy_piece(channels: Address[Channels]) -> bool:
    """Claim a piece and copy it; False when none is left."""
    index = claim(channels)
    if index == NONE:
        return False
    copy_claimed(channels, index)
    return True


@kernel
def is_done(channels: Address[Channels], pieces: int) -> bool:
    if CHECKS:
        check(load_acquire(channels + _DONE) <= pieces)  # no piece is copied twice
    return bool(load_acquire(channels + _DONE) == pieces)


@kernel
def _await_done(channels: Address[Channels], pieces: int) -> None:
    """Spin until the helpers have finished their claimed pieces."""
    looks = 0
    while not is_done(channels, pieces):
        spin_hint()
        looks += 1
        if looks % _LOOKS_BEFORE_YIELD == 0:  # a helper may need this core
            yield_core()


@kernel
def serve(channels: Address[Channels], index: int) -> None:
    """Run a helper's loop until the channels are closed."""
    check(0 <= index < MAX_CHANNELS - 1)
    table = channels_at(channels, 0).table
    helper, address = helper_at(table, index), table + index * _HELPER_BYTES
    while load_acquire(channels + _CLOSING) == 0:
        while copy_piece(channels):
            helper.pieces += 1
        if _look_around(channels, helper, address + _SCRATCH):
            helper.patience_ns = min(2 * helper.patience_ns, MAX_PATIENCE_NS)
        else:
            helper.patience_ns = max(helper.patience_ns // 2, MIN_PATIENCE_NS)
            _sleep(channels, helper, address)


@kernel
def _look_around(channels: Address[Channels], helper: Helper, scratch: Address[int]) -> bool:
    """Spin for up to ``patience_ns``; return whether a job arrived."""
    limit = monotonic_ns(scratch) + helper.patience_ns
    while monotonic_ns(scratch) < limit:
        for _ in range(_LOOKS_PER_CLOCK):
            if has_pieces(channels):
                return True
            spin_hint()
        # This yields, because the process that awaits the copy may have woken on this core.
        if not try_spinning(helper, as_int(UNYIELDING_NS)) or load_acquire(channels + _CLOSING):
            return False
    return False


@kernel
def _sleep(channels: Address[Channels], helper: Helper, address: Address[Helper]) -> None:
    """Sleep until woken. The waker clears ``asleep`` first; a spare wake-up is harmless."""
    store_release(address + _ASLEEP, 1)
    full_fence()
    if not has_pieces(channels) and load_acquire(channels + _CLOSING) == 0:
        helper.sleeps += 1
        silence(helper.event_fd, address + _SCRATCH)
    store_release(address + _ASLEEP, 0)


@kernel
def sum_over(word: Address[np.uint32], address: Address[bytes], nbytes: int) -> None:
    """Continue the CRC-32 at ``word`` (``sum_addr`` of a READ) over bytes, unless ``word`` is 0."""
    if word != 0:
        _sums_at(word, 1)[0] = crc32(int(_sums_at(word, 1)[0]), address, nbytes)


@kernel
def copy_and_sum(crc: int, destination: Address[bytes], source: Address[bytes], length: int) -> int:
    """Copy past the cache, since a stored block is not read soon; return ``crc`` continued."""
    check(abs(destination - source) >= length)  # the ranges do not overlap
    value = summed_copy.copy_and_sum(crc, destination, source, length, True)
    full_fence()
    return int(value)
