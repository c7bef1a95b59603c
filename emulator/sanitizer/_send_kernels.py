"""The checks of sends: their payload must not change, and they may need a fence."""

from __future__ import annotations

import numpy as np

from emulator.roce._memory_kernels import WORD_BYTES
from emulator.roce._mkey_kernels import is_mkey
from emulator.roce.state import ADDRESS_MASK, OWNER_SHIFT, Nic, Qp, Step, Wqe, nic_at, wqe_at
from emulator.sanitizer._hold_kernels import ATOMICS, READ, fetches, hold_newest
from emulator.sanitizer._late_kernels import land_steps, overlap, readable, report_change
from emulator.sanitizer._piece_kernels import list_pieces
from emulator.sanitizer.state import (
    EXEMPT_BYTES,
    PIECE,
    SUM_MASK,
    SUM_SHIFT,
    Mistake,
    Sanitizer,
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
_SUM_PIECE_BYTES = 4096
"""No sum overflows within a piece of this size."""
_PIECE_BYTES = PIECE.itemsize
_WRITES = (int(WrOpcode.RDMA_WRITE), int(WrOpcode.RDMA_WRITE_WITH_IMM))

_halves_at = array_accessor(np.dtype(np.uint32))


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
    writes = wqe.opcode in _WRITES or wqe.opcode in ATOMICS
    if not writes or earlier.opcode != READ or earlier.rkey != wqe.rkey:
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
        is_fetched = late.step == Step.FETCH.value and late.qpn == qp.qpn and late.is_ahead == 0
        if is_fetched and _sends_from(sanitizer, sources, late.target, late.length):
            wqe.posted_sum = 0
            if qp.fenced_before != qp.sq_tail - 1:
                _report(sanitizer, Mistake.SENDS_UNFETCHED.value, qp, late.origin)
                return
    for position in range(max(qp.sq_head, qp.sq_tail - 1 - _FENCE_SCAN), qp.sq_tail - 1):
        earlier = wqe_at(qp.sq, position % qp.sq_size)
        if not fetches(earlier):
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
def check_post(sanitizer: Sanitizer, qp: Qp) -> None:
    """Check the newest send, and hold it."""
    nic, wqe = nic_at(sanitizer.nic, 0), wqe_at(qp.sq, (qp.sq_tail - 1) % qp.sq_size)
    if wqe.origin == 0:  # one of the connection manager
        return
    configures = wqe.opcode == WrOpcode.CONFIGURE_MKEY.value
    count = 0 if configures else list_pieces(sanitizer, qp, qp.sq_tail - 1, sanitizer.pieces)
    wqe.summed_place = 0
    if count == 0 or fetches(wqe) or wqe.length <= EXEMPT_BYTES:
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
    _check_fence(sanitizer, qp, wqe, 0 if fetches(wqe) else count)
    if wqe.send_flags & SendFlags.FENCE.value:
        land_steps(sanitizer, Step.FETCH.value, qp.qpn)
    if count != 0 and (wqe.posted_sum != 0 or fetches(wqe)):
        hold_newest(sanitizer, qp, wqe, piece_in(sanitizer.pieces, 0).start >> OWNER_SHIFT)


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
