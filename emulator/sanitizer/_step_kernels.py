"""The sanitizer's entries: the steps of the transport engine, and the orders of polls."""

from __future__ import annotations

from emulator.engines.state import mkey_at
from emulator.roce._mkey_kernels import is_mkey
from emulator.roce.state import (
    MR_REGION,
    OWNER_SHIFT,
    Mr,
    Qp,
    Rqe,
    Step,
    Wqe,
    mr_at,
    nic_at,
    rqe_at,
    wqe_at,
)
from emulator.sanitizer import _hold_kernels as holds
from emulator.sanitizer import _late_kernels as late
from emulator.sanitizer import _send_kernels as sends
from emulator.sanitizer.state import (
    ASAN_FREE_BYTES,
    QPN_BITS,
    Mistake,
    Order,
    Sanitizer,
    sanitizer_at,
)
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.calls import call, exported
from kvlane.kernels.native.records import Address


@kernel
def _region_of(sanitizer: Sanitizer, key: int) -> Mr:
    """Return the region of a key that the NIC has accepted, also behind a window."""
    nic = nic_at(sanitizer.nic, 0)
    mr = mr_at(nic.mrs, ((key >> 8) & nic.key_index_mask) % nic.mr_capacity)
    return mr if mr.kind == MR_REGION else mr_at(nic.mrs, (mr.region >> 8) & nic.key_index_mask)


@kernel
def _check_freed(sanitizer: Sanitizer, step: int, qp: Qp, key: int) -> None:
    region = _region_of(sanitizer, key)
    if region.is_freed != 0 and region.key != 0:
        region.is_freed = 0
        call(sanitizer.on_mistake, Mistake.FREED.value, step, qp.qpn, region.key)


@kernel
def _check_region(sanitizer: Sanitizer, step: int, qp: Qp, key: int) -> None:
    """Check the region of a key, or all those of an mkey's layout."""
    nic = nic_at(sanitizer.nic, 0)
    if not is_mkey(nic, key):
        _check_freed(sanitizer, step, qp, key)
        return
    mkey = mkey_at(mr_at(nic.mrs, (key >> 8) & nic.key_index_mask).mkey, 0)
    for index in range(mkey.entry_count):
        _check_freed(sanitizer, step, qp, mkey.entry_lkey[index])


@kernel
def _check_elements(sanitizer: Sanitizer, step: int, qp: Qp, request: Wqe | Rqe) -> None:
    """An element that no byte reaches may have any key."""
    nic = nic_at(sanitizer.nic, 0)
    for index in range(request.num_sge):
        key = request.sge_lkey[index]
        is_known = mr_at(nic.mrs, ((key >> 8) & nic.key_index_mask) % nic.mr_capacity).key == key
        if request.sge_length[index] > 0 and is_known:
            _check_region(sanitizer, step, qp, key)


@kernel
def _follow_peer(sanitizer: Sanitizer, step: int, qp: Qp, rkey: int) -> None:
    """A peer's request shows that its earlier SENDs are in place."""
    _check_region(sanitizer, step, qp, rkey)
    late.land_steps(sanitizer, Step.RECEIVE.value, qp.qpn)
    if step == Step.WRITE.value:
        late.expect_write(sanitizer, qp, _region_of(sanitizer, rkey))
    else:
        late.end_relaxed(sanitizer)
        late.expect(sanitizer, step, qp, 0, 0)


def _follow(address: Address[Sanitizer], step: int, qpn: int, detail: int) -> int:
    sanitizer = sanitizer_at(address, 0)
    qp = late.qp_of(sanitizer, qpn)
    if step == Step.TURN.value:
        holds.time_holds(sanitizer)
        late.land_due(sanitizer)
        late.spoil_staged(sanitizer)
    elif step == Step.POST.value:
        sends.check_post(sanitizer, qp)
    elif step == Step.GATHER.value:
        wqe = wqe_at(qp.sq, qp.sq_next % qp.sq_size)
        if qp.tx_psn == qp.high_psn:  # else the peer may have it, and have answered
            _check_elements(sanitizer, step, qp, wqe)
        sends.check_payload(sanitizer, qp, wqe, Address(detail))
    elif step == Step.RECEIVE.value:
        rqe = rqe_at(qp.inbox, 0)
        _check_elements(sanitizer, step, qp, rqe)
        late.expect_target(sanitizer, step, qp, rqe.origin, rqe.length)
    elif step == Step.FETCH.value:
        wqe = wqe_at(qp.sq, qp.sq_head % qp.sq_size)
        _check_elements(sanitizer, step, qp, wqe)
        late_bytes = wqe.length if qp.sq_head >= qp.fenced_before else 0
        late.expect_target(sanitizer, step, qp, wqe.origin, late_bytes)
    else:
        _follow_peer(sanitizer, step, qp, detail)
    return 0


def _obey(address: Address[Sanitizer], order: int, start: int, detail: int) -> int:
    sanitizer = sanitizer_at(address, 0)
    if order == Order.RELEASE.value:
        holds.release_holds(sanitizer, start >> OWNER_SHIFT, detail)
    elif order == Order.LAND.value:
        late.land_polled(sanitizer)
    elif order == Order.SPOIL_RECEIVE.value:
        qp = late.qp_of(sanitizer, start)
        return int(holds.spoil_receive(sanitizer, qp, start >> QPN_BITS, detail))
    elif order == Order.WATCH_WRITE.value:
        qp, target = late.qp_of(sanitizer, start), rqe_at(Address(detail), 0)
        late.spoil_ahead(sanitizer, Step.WRITE.value, qp, target, target.length)
    elif order == Order.NOTE_ASAN.value:
        sanitizer.unspoilt_bytes = ASAN_FREE_BYTES
    else:
        late.settle_range(sanitizer, start, detail, order == Order.LAND_RANGE.value)
    return 0


FOLLOW = exported(_follow)
OBEY = exported(_obey)
