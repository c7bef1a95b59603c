"""Holds: a send waits until its poster polls, so that the program wins each race for its source.

A hold must not let the program win the race for a target too, so it spoils the targets of READs,
atomics and SENDs, and watches those of WRITEs. It would still let a late peer catch up. So it ends
when the poster pauses, as a card would be done by then, and the seed ends some of a slow line.
"""

from __future__ import annotations

from emulator.roce.state import Qp, Step, Wqe, cq_at, nic_at, rqe_at, srq_at, wqe_at
from emulator.sanitizer._delay_kernels import place_of, spend_delay
from emulator.sanitizer._late_kernels import qp_of, spoil_ahead
from emulator.sanitizer.state import (
    FIRST_HOLD_NS,
    FIRST_POSTS,
    HOLD_NS,
    LOOK_NS,
    MAX_HOLDS,
    MAX_LATE_WRITES,
    PROMPT_NS,
    Hold,
    Sanitizer,
    hold_at,
)
from kvlane.kernels.jit import kernel, shared_kernel
from kvlane.kernels.native.calls import call
from kvlane.transport.verbs.enums import SendFlags, WrOpcode

READ = int(WrOpcode.RDMA_READ)
ATOMICS = (int(WrOpcode.ATOMIC_CMP_AND_SWP), int(WrOpcode.ATOMIC_FETCH_AND_ADD))
_FREE_HOLDS = 4
"""A place has so many vain holds outside the budget, and as many slow ones without the seed."""
_PARTIAL_RELEASES = 16
"""The polls of a place that let only one signaled send go. Each costs a round trip."""
_NOT_BEGUN = 1 << 62
"""The end of a hold until a later turn, which knows the time."""
_MULTIPLIER, _MODULUS = 48271, (1 << 31) - 1
"""Those of C++'s ``minstd_rand``."""


@kernel
def fetches(wqe: Wqe) -> bool:
    """Whether a send is a READ or an atomic."""
    return bool(wqe.opcode == READ or wqe.opcode in ATOMICS)


@shared_kernel
def _spoil_targets(sanitizer: Sanitizer, qp: Qp, waits: int) -> bool:
    """Return False while earlier sends keep the peer from telling which receives are meant."""
    for position in range(qp.held_from, min(qp.sq_tail, qp.held_from + MAX_LATE_WRITES)):
        wqe = wqe_at(qp.sq, position % qp.sq_size)
        if fetches(wqe) and position >= qp.sq_next:
            spoil_ahead(sanitizer, Step.FETCH.value, qp, wqe, wqe.length)
    if qp.sq_head == qp.held_from:
        call(sanitizer.on_hold, qp.qpn, waits, 0, 0)
    return bool(qp.sq_head >= qp.held_from)


@kernel
def spoil_receive(sanitizer: Sanitizer, qp: Qp, ahead: int, nbytes: int) -> bool:
    """Spoil a receive, and return whether it is posted.

    It stays as it is if a neighbour has its buffer, since benchmarks also send from such a one.
    """
    ring, size, head, tail = qp.rq, qp.rq_size, qp.rq_head, qp.rq_tail
    if qp.srq >= 0:
        srq = srq_at(nic_at(sanitizer.nic, 0).srqs, qp.srq)
        ring, size, head, tail = srq.ring, srq.depth, srq.head, srq.tail
    position = head + ahead
    if position >= tail:
        return False
    rqe = rqe_at(ring, position % size)
    for other in position - 1, position + 1:
        if head <= other < tail and rqe_at(ring, other % size).sge_addr[0] == rqe.sge_addr[0]:
            return True
    spoil_ahead(sanitizer, Step.RECEIVE.value, qp, rqe, nbytes)
    return True


@kernel
def hold_newest(sanitizer: Sanitizer, qp: Qp, wqe: Wqe, owner: int) -> None:
    """Hold the newest send, if the budget allows."""
    nic, place = nic_at(sanitizer.nic, 0), place_of(sanitizer, wqe.origin)
    is_free = place.vain_holds < _FREE_HOLDS
    may_hold = sanitizer.hold_count < MAX_HOLDS and (is_free or nic.now >= sanitizer.holds_from)
    qp.release_origin = 0
    if may_hold and owner != 0 and qp.held_until == 0:
        qp.held_from, qp.held_until = qp.sq_tail - 1, _NOT_BEGUN
        hold = hold_at(sanitizer.holds, sanitizer.hold_count)
        hold.qpn, hold.owner, hold.origin = qp.qpn, owner, wqe.origin
        hold.is_partly_released, hold.is_slow, hold.ends = 0, 0, _NOT_BEGUN
        sanitizer.hold_count += 1
    place.posts += 1
    if qp.held_until != 0:
        qp.held_until = _NOT_BEGUN
        if place.posts <= FIRST_POSTS:
            _spoil_targets(sanitizer, qp, 1)
            for index in range(sanitizer.hold_count):  # the program has waited meanwhile
                hold_at(sanitizer.holds, index).ends = _NOT_BEGUN


@kernel
def _end_hold(sanitizer: Sanitizer, index: int, change: int) -> None:
    hold, last = hold_at(sanitizer.holds, index), hold_at(sanitizer.holds, sanitizer.hold_count - 1)
    place = place_of(sanitizer, hold.origin)
    place.vain_holds = min(max(place.vain_holds + change, 0), _FREE_HOLDS)
    qp_of(sanitizer, hold.qpn).held_until = 0
    place.slow_holds = place.slow_holds + 1 if hold.is_slow and place.posts > FIRST_POSTS else 0
    hold.qpn, hold.owner, hold.origin = last.qpn, last.owner, last.origin
    hold.is_partly_released, hold.is_slow = last.is_partly_released, last.is_slow
    hold.ends, hold.looks = last.ends, last.looks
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
            hold.is_partly_released, hold.ends = 1, _NOT_BEGUN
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
def _ends_early(sanitizer: Sanitizer, hold: Hold) -> bool:
    """Mark a hold as slow, and let the seed end every second one of a line that has many."""
    was_slow, hold.is_slow = hold.is_slow, 1
    if was_slow or place_of(sanitizer, hold.origin).slow_holds < _FREE_HOLDS:
        return False
    sanitizer.random = (sanitizer.random % _MODULUS or 1) * _MULTIPLIER % _MODULUS
    return bool(sanitizer.random > _MODULUS // 2)


@kernel
def _has_paused(sanitizer: Sanitizer, hold: Hold) -> bool:
    return bool(hold.looks >= 0 and call(sanitizer.has_paused, hold.qpn, hold.owner, hold.looks, 0))


@kernel
def time_holds(sanitizer: Sanitizer) -> None:
    """Give new holds their end, look at slow ones, and end those without a poll."""
    now = nic_at(sanitizer.nic, 0).now
    for index in range(sanitizer.hold_count - 1, -1, -1):
        hold = hold_at(sanitizer.holds, index)
        qp = qp_of(sanitizer, hold.qpn)
        place = place_of(sanitizer, hold.origin)
        is_new_line = place.posts <= FIRST_POSTS and place.vain_holds == 0
        is_due, has_gone = now >= qp.held_until, qp.held_until == 0 or qp.in_use == 0
        if is_due and hold.ends == _NOT_BEGUN:  # the post's turn may have waited for a peer
            hold.ends = now + (FIRST_HOLD_NS if is_new_line else HOLD_NS)
        if now >= hold.ends or has_gone or (is_due and _has_paused(sanitizer, hold)):
            if place.vain_holds == _FREE_HOLDS:
                sanitizer.holds_from = spend_delay(sanitizer.holds_from, now, HOLD_NS)
            _end_hold(sanitizer, index, 1)
        elif is_due and _ends_early(sanitizer, hold):
            _end_hold(sanitizer, index, 0)
        elif is_due and (hold.looks >= 0 or _spoil_targets(sanitizer, qp, 0)):
            qp.held_until, hold.looks = min(now + LOOK_NS, hold.ends), hold.looks + 1
        elif is_due or qp.held_until == _NOT_BEGUN:
            qp.held_until, hold.looks = min(now + PROMPT_NS, hold.ends), -1
