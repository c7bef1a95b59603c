"""The checks of sends: their payload must not change, and they may need a fence.

A send is held until its poster polls, so that the program wins each race with the NIC.
"""

from __future__ import annotations

import numpy as np

from emulator.roce._memory_kernels import WORD_BYTES
from emulator.roce._mkey_kernels import is_mkey
from emulator.roce.state import ADDRESS_MASK, OWNER_SHIFT, Nic, Qp, Step, Wqe, cq_at, nic_at, wqe_at
from emulator.sanitizer._delay_kernels import place_of, spend_delay
from emulator.sanitizer._late_kernels import land_steps, overlap, qp_of, readable, report_change
from emulator.sanitizer._piece_kernels import list_pieces
from emulator.sanitizer.state import (
    EXEMPT_BYTES,
    HOLD_NS,
    MAX_HOLDS,
    PIECE,
    SUM_MASK,
    SUM_SHIFT,
    Hold,
    Mistake,
    Sanitizer,
    hold_at,
    late_write_at,
    piece_in,
)
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import array_accessor, bytes_at, copy, crc32, stack_bytes
from kvlane.kernels.native.records import NULL, Address
from kvlane.transport.verbs.enums import SendFlags, WrOpcode

_FENCE_SCAN = 256
"""A send is compared with so many unfinished ones before it."""
_FREE_HOLDS = 4
"""A place has so many vain holds outside the budget."""
_PARTIAL_RELEASES = 16
"""The polls of a place that let only one signaled send go. Each costs a round trip."""
_NOT_BEGUN = 1 << 62
"""The end of a hold until the next turn, which knows the time."""
_SUM_PIECE_BYTES = 4096
"""No sum overflows within a piece of this size."""
_PIECE_BYTES = PIECE.itemsize
_READ = int(WrOpcode.RDMA_READ)
_ATOMICS = (int(WrOpcode.ATOMIC_CMP_AND_SWP), int(WrOpcode.ATOMIC_FETCH_AND_ADD))
_WRITES = (int(WrOpcode.RDMA_WRITE), int(WrOpcode.RDMA_WRITE_WITH_IMM))

_halves_at = array_accessor(np.dtype(np.uint32))


@kernel
def _fetches(wqe: Wqe) -> bool:
    return bool(wqe.opcode == _READ or wqe.opcode in _ATOMICS)


@kernel
def _add_to_sums(plain: int, weighted: int, start: Address[bytes], nbytes: int) -> tuple[int, int]:
    """Continue the sums of a message. Only its last piece may end within a word."""
    check(0 <= nbytes <= _SUM_PIECE_BYTES)
    count = nbytes // 4
    words, rest = _halves_at(start, count), bytes_at(start + 4 * count, nbytes % 4)
    weighted += count * plain
    for index in range(count):
        plain += as_int(words[index])
        weighted += (count - index) * as_int(words[index])
    for index in range(len(rest)):
        plain += as_int(rest[index])
        weighted += plain
    return plain & SUM_MASK, weighted & SUM_MASK


@kernel
def _checksum(plain: int, weighted: int) -> int:
    return 1 + (weighted ^ plain << SUM_SHIFT)


@kernel
def _sum_pieces(sanitizer: Sanitizer, count: int) -> int:
    """Return the checksum of the bytes in the listed pieces."""
    room = stack_bytes(_SUM_PIECE_BYTES)
    gathered: Address[bytes] = Address(room.ctypes.data)
    plain, weighted, filled = 0, 0, 0
    for index in range(count):
        piece = piece_in(sanitizer.pieces, index)
        start, left = int(piece.start), int(piece.length)
        while left > 0:
            nbytes = min(left, _SUM_PIECE_BYTES - filled)
            copy(gathered + filled, readable(sanitizer, start, nbytes, left - nbytes), nbytes)
            start, left, filled = start + nbytes, left - nbytes, filled + nbytes
            if filled == _SUM_PIECE_BYTES:
                plain, weighted = _add_to_sums(plain, weighted, gathered, filled)
                filled = 0
    plain, weighted = _add_to_sums(plain, weighted, gathered, filled)
    return _checksum(plain, weighted)


@kernel
def _uses_mkey(nic: Nic, wqe: Wqe) -> bool:
    found = False
    for index in range(0 if wqe.send_flags & SendFlags.INLINE.value else wqe.num_sge):
        found |= is_mkey(nic, wqe.sge_lkey[index])
    return found


@kernel
def _place_of_pieces(sanitizer: Sanitizer, count: int) -> int:
    """Return a number for the ranges of the listed pieces."""
    return crc32(0, sanitizer.pieces, count * _PIECE_BYTES)


@kernel
def _has_own_addresses(sanitizer: Sanitizer, wqe: Wqe, count: int) -> bool:
    """Whether the elements name their bytes by the program's addresses, as its library assumes."""
    is_plain = bool(count == wqe.num_sge)
    for index in range(count):
        is_plain &= piece_in(sanitizer.pieces, index).start & ADDRESS_MASK == wqe.sge_addr[index]
    return is_plain


@kernel
def _sends_from(sanitizer: Sanitizer, count: int, start: int, nbytes: int) -> bool:
    found = False
    for index in range(count):
        piece = piece_in(sanitizer.pieces, index)
        found |= overlap(piece.start, piece.length, start, nbytes)
    return found


@kernel
def _overwrites(wqe: Wqe, earlier: Wqe) -> bool:
    writes = wqe.opcode in _WRITES or wqe.opcode in _ATOMICS
    if not writes or earlier.opcode != _READ or earlier.rkey != wqe.rkey:
        return False
    if earlier.length < WORD_BYTES:  # programs flush their WRITEs so, and ignore the result
        return False
    return overlap(wqe.remote_addr - earlier.remote_addr, wqe.length, 0, earlier.length)


@kernel
def _report(sanitizer: Sanitizer, mistake: int, qp: Qp, origin: int) -> None:
    call(sanitizer.on_mistake, mistake, Step.POST.value, qp.qpn, origin)


@kernel
def _check_fence(sanitizer: Sanitizer, qp: Qp, wqe: Wqe, sources: int) -> None:
    """Compare the newest send with the READs and atomics that the program has not yet polled.

    It takes its payload from so many ``sources`` among the listed pieces.
    """
    for index in range(sanitizer.late_count):
        late = late_write_at(sanitizer.lates, index)
        is_fetched = late.step == Step.FETCH.value and late.qpn == qp.qpn
        if is_fetched and _sends_from(sanitizer, sources, late.target, late.length):
            wqe.posted_sum = 0
            if qp.fenced_before != qp.sq_tail - 1:
                _report(sanitizer, Mistake.SENDS_UNFETCHED.value, qp, late.origin)
                return
    for position in range(max(qp.sq_head, qp.sq_tail - 1 - _FENCE_SCAN), qp.sq_tail - 1):
        earlier = wqe_at(qp.sq, position % qp.sq_size)
        if not _fetches(earlier):
            continue
        depends = False
        targets = sanitizer.earlier_pieces
        for index in range(list_pieces(sanitizer, qp, position, targets) if sources else 0):
            target = piece_in(targets, index)
            depends |= _sends_from(sanitizer, sources, target.start, target.length)
        if depends:
            wqe.posted_sum = 0
        if position >= qp.fenced_before and (depends or _overwrites(wqe, earlier)):
            mistake = Mistake.SENDS_UNFETCHED.value if depends else Mistake.OVERWRITES_UNREAD.value
            _report(sanitizer, mistake, qp, earlier.origin)
            return


@kernel
def _hold(sanitizer: Sanitizer, qp: Qp, wqe: Wqe, owner: int) -> None:
    nic = nic_at(sanitizer.nic, 0)
    is_free = place_of(sanitizer, wqe.origin).vain_holds < _FREE_HOLDS
    may_hold = sanitizer.hold_count < MAX_HOLDS and (is_free or nic.now >= sanitizer.holds_from)
    qp.release_origin = 0
    if may_hold and owner != 0 and qp.held_until == 0:
        qp.held_from, qp.held_until = qp.sq_tail - 1, _NOT_BEGUN
        hold = hold_at(sanitizer.holds, sanitizer.hold_count)
        hold.qpn, hold.owner, hold.origin = qp.qpn, owner, wqe.origin
        hold.is_partly_released = 0
        sanitizer.hold_count += 1


@kernel
def _end_hold(sanitizer: Sanitizer, index: int, change: int) -> None:
    hold, last = hold_at(sanitizer.holds, index), hold_at(sanitizer.holds, sanitizer.hold_count - 1)
    place = place_of(sanitizer, hold.origin)
    place.vain_holds = min(max(place.vain_holds + change, 0), _FREE_HOLDS)
    qp_of(sanitizer, hold.qpn).held_until = 0
    hold.qpn, hold.owner, hold.origin = last.qpn, last.owner, last.origin
    hold.is_partly_released = last.is_partly_released
    sanitizer.hold_count -= 1


@kernel
def _release_first(sanitizer: Sanitizer, hold: Hold, qp: Qp) -> bool:
    """Let the sends up to the first signaled one go, if others follow; else return False.

    A program that takes one completion for two sends then changes the second in time.
    """
    place = place_of(sanitizer, hold.origin)
    if qp.held_until == 0 or qp.sq_next > qp.held_from:  # it has been reset or flushed
        return False
    cq = cq_at(nic_at(sanitizer.nic, 0).cqs, qp.send_cq)
    if hold.is_partly_released and (qp.sq_head < qp.held_from or cq.head < cq.tail):
        return True
    if place.partial_releases == _PARTIAL_RELEASES:
        return False
    for position in range(qp.held_from, qp.sq_tail - 1):
        flags = wqe_at(qp.sq, position % qp.sq_size).send_flags
        if qp.sq_sig_all or flags & SendFlags.SIGNALED.value:
            qp.held_from, qp.held_until = position + 1, _NOT_BEGUN
            hold.is_partly_released = 1
            place.partial_releases += 1
            return True
    return False


@kernel
def release_holds(sanitizer: Sanitizer, owner: int, origin: int) -> None:
    """Let a program's sends leave, because of the poll at ``origin``."""
    for index in range(sanitizer.hold_count - 1, -1, -1):
        hold = hold_at(sanitizer.holds, index)
        if hold.owner == owner:
            qp = qp_of(sanitizer, hold.qpn)
            qp.release_origin = origin
            if qp.in_use == 0 or not _release_first(sanitizer, hold, qp):
                _end_hold(sanitizer, index, -1)


@kernel
def time_holds(sanitizer: Sanitizer) -> None:
    """Give new holds their end, and end those that no poll has ended."""
    now = nic_at(sanitizer.nic, 0).now
    for index in range(sanitizer.hold_count - 1, -1, -1):
        hold = hold_at(sanitizer.holds, index)
        qp = qp_of(sanitizer, hold.qpn)
        if qp.held_until == _NOT_BEGUN:
            qp.held_until = now + HOLD_NS
        elif now >= qp.held_until:
            if place_of(sanitizer, hold.origin).vain_holds == _FREE_HOLDS:
                sanitizer.holds_from = spend_delay(sanitizer.holds_from, now, HOLD_NS)
            _end_hold(sanitizer, index, 1)


@kernel
def check_post(sanitizer: Sanitizer, qp: Qp) -> None:
    """Check the newest send, and hold it."""
    nic, wqe = nic_at(sanitizer.nic, 0), wqe_at(qp.sq, (qp.sq_tail - 1) % qp.sq_size)
    if wqe.origin == 0:  # one of the connection manager
        return
    configures = wqe.opcode == WrOpcode.CONFIGURE_MKEY.value
    count = 0 if configures else list_pieces(sanitizer, qp, qp.sq_tail - 1, sanitizer.pieces)
    wqe.summed_place = 0
    if count == 0 or _fetches(wqe) or wqe.length <= EXEMPT_BYTES:
        wqe.posted_sum = 0
    elif _uses_mkey(nic, wqe):
        wqe.posted_sum = _sum_pieces(sanitizer, count)
        wqe.summed_place = 1 + _place_of_pieces(sanitizer, count)
    elif sanitizer.memory == NULL:
        wqe.posted_sum = _sum_pieces(sanitizer, count)
    elif not _has_own_addresses(sanitizer, wqe, count):
        wqe.posted_sum = 0
    if wqe.send_flags & SendFlags.FENCE.value:
        qp.fenced_before = qp.sq_tail - 1
    _check_fence(sanitizer, qp, wqe, 0 if _fetches(wqe) else count)
    if wqe.send_flags & SendFlags.FENCE.value:
        land_steps(sanitizer, Step.FETCH.value, qp.qpn)
    if count != 0 and (wqe.posted_sum != 0 or _fetches(wqe)):
        _hold(sanitizer, qp, wqe, piece_in(sanitizer.pieces, 0).start >> OWNER_SHIFT)


@kernel
def _report_change(sanitizer: Sanitizer, qp: Qp, wqe: Wqe) -> None:
    wqe.posted_sum = 0
    report_change(sanitizer, Mistake.CHANGED.value, Step.GATHER.value, qp.qpn, qp.release_origin)


@kernel
def _check_behind_mkey(sanitizer: Sanitizer, qp: Qp, wqe: Wqe) -> None:
    """Sum a send's memory again at its first packet, since the wire has other bytes."""
    count = list_pieces(sanitizer, qp, qp.sq_next, sanitizer.pieces)
    is_same_memory = wqe.summed_place == 1 + _place_of_pieces(sanitizer, count)
    if is_same_memory and _sum_pieces(sanitizer, count) != wqe.posted_sum:
        _report_change(sanitizer, qp, wqe)
    wqe.posted_sum = 0


@kernel
def check_payload(sanitizer: Sanitizer, qp: Qp, wqe: Wqe, payload: Address[bytes]) -> None:
    """Compare a send's payload with its post, until the peer may have got it."""
    if wqe.posted_sum != 0 and wqe.summed_place != 0:
        _check_behind_mkey(sanitizer, qp, wqe)
    offset = wqe.sent * qp.mtu
    if offset == 0 and (qp.tx_psn == qp.high_psn or qp.met_rnr != 0):
        qp.summed_position = qp.sq_next
        qp.summed_bytes = qp.plain_sum = qp.weighted_sum = 0
    if wqe.posted_sum == 0 or qp.summed_position != qp.sq_next or qp.summed_bytes != offset:
        return
    nbytes = min(qp.mtu, wqe.length - offset)
    qp.plain_sum, qp.weighted_sum = _add_to_sums(qp.plain_sum, qp.weighted_sum, payload, nbytes)
    qp.summed_bytes += nbytes
    if qp.summed_bytes == wqe.length and _checksum(qp.plain_sum, qp.weighted_sum) != wqe.posted_sum:
        _report_change(sanitizer, qp, wqe)
