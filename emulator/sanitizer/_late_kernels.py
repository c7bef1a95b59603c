"""Late writes: payload reaches memory as late as the verbs allow, so that an early read is wrong.

Until its poll, a target has **spoilt** bytes, which are neither the old nor the new ones. So a
program that counts on the old ones is wrong too, and one that changes them is found. Bytes that the
payload does not change stay, since benchmarks send from the buffer into which they receive. The
target of a held request is spoilt ahead, and gets its old bytes back just before the payload. That
of a held WRITE is only **watched** for a change, since correct programs poll such bytes.

The NIC's own reads and writes see all earlier bytes, because they land those first.
"""

from __future__ import annotations

import numpy as np

from emulator.roce._memory_kernels import local_address
from emulator.roce._message_kernels import receive_domain
from emulator.roce.state import ADDRESS_MASK, Mr, Qp, Rqe, Step, Wqe, cq_at, nic_at, qp_at
from emulator.sanitizer._delay_kernels import place_of, spend_delay
from emulator.sanitizer.state import (
    LATE_WRITE,
    MAX_LATE_WRITES,
    RELAXED_NS,
    STAGE_BYTES,
    UNPOLLED_NS,
    LateWrite,
    Mistake,
    Sanitizer,
    late_write_at,
    sanitizer_at,
)
from kvlane.kernels.jit import check, kernel, shared_kernel
from kvlane.kernels.native.calls import call, exported
from kvlane.kernels.native.rawmem import bytes_at, copy, words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.transport.verbs.enums import AccessFlags

ANY_QP, _NO_QP = -1, -2
_EARLY_BYTES = 64
"""The end of a WRITE, which overtakes its body where the order is relaxed: one cache line."""
_PIECE_BYTES = 64 << 10
_NO_BITS, _SPOILING_BITS, _OTHER_SPOILING_BITS = map(np.uint8, (0, 0xA5, 0x5A))
_LOCAL_WRITE = int(AccessFlags.LOCAL_WRITE)
_ENTRY_BYTES = LATE_WRITE.itemsize


@kernel
def qp_of(sanitizer: Sanitizer, qpn: int) -> Qp:
    """Return the entry of a queue pair's number."""
    nic = nic_at(sanitizer.nic, 0)
    return qp_at(nic.qps, qpn & (nic.qp_capacity - 1))


@kernel
def overlap(first: int, first_bytes: int, second: int, second_bytes: int) -> bool:
    """Return whether two ranges share a byte."""
    return max(first, second) < min(first + first_bytes, second + second_bytes)


@kernel
def _put(sanitizer: Sanitizer, target: int, source: Address[bytes], nbytes: int) -> None:
    if sanitizer.memory == NULL:
        copy(Address(target & ADDRESS_MASK), source, nbytes)
    else:
        call(sanitizer.write, sanitizer.memory, target, source, nbytes)


@kernel
def readable(sanitizer: Sanitizer, source: int, nbytes: int, left: int) -> Address[bytes]:
    """Return where this process can read a program's bytes, without landing any."""
    if sanitizer.memory == NULL:
        return Address(source & ADDRESS_MASK)
    return Address(call(sanitizer.read, sanitizer.memory, source, nbytes, left))


@kernel
def report_change(sanitizer: Sanitizer, mistake: int, step: int, qpn: int, detail: int) -> None:
    """Report changed bytes, unless they could not be read."""
    if sanitizer.has_fault == NULL or words_at(sanitizer.has_fault, 1)[0] == 0:
        call(sanitizer.on_mistake, mistake, step, qpn, detail)


@kernel
def _is_watched(late: LateWrite) -> bool:
    return bool(late.is_ahead != 0 and late.step == Step.WRITE.value)


@shared_kernel
def _spoil(sanitizer: Sanitizer, late: LateWrite) -> None:
    """Give a target the spoilt bytes for the payload that has been staged since the last time."""
    room, is_ahead = sanitizer.spoilt + (late.staged_at - sanitizer.stage), late.is_ahead != 0
    for offset in range(late.spoilt_bytes, late.length, _PIECE_BYTES):
        nbytes = min(_PIECE_BYTES, late.length - offset)
        old = bytes_at(readable(sanitizer, late.target + offset, nbytes, 0), nbytes)
        new, spoilt = bytes_at(late.staged_at + offset, nbytes), bytes_at(room + offset, nbytes)
        for at in range(nbytes):
            difference = np.uint8(old[at] ^ new[at])
            bits = _OTHER_SPOILING_BITS if difference == _SPOILING_BITS else _SPOILING_BITS
            spoilt[at] = new[at] ^ (bits if is_ahead or difference != 0 else _NO_BITS)
        for at in range(min(sanitizer.unspoilt_bytes - offset, nbytes)):
            spoilt[at] = old[at]
        _put(sanitizer, late.target + offset, room + offset, nbytes)
    late.spoilt_bytes = late.length


@kernel
def spoil_staged(sanitizer: Sanitizer) -> None:
    """Spoil the targets of all new payload. A burst shares the system calls of its packets."""
    for index in range(sanitizer.late_count):
        late = late_write_at(sanitizer.lates, index)
        if late.step != Step.WRITE.value and late.spoilt_bytes < late.length:
            _spoil(sanitizer, late)


@shared_kernel
def _check_target(sanitizer: Sanitizer, late: LateWrite) -> None:
    """Report a target that has lost its spoilt bytes, or a watched one its old bytes."""
    known, known_bytes = sanitizer.spoilt + (late.staged_at - sanitizer.stage), late.spoilt_bytes
    if _is_watched(late):
        known, known_bytes = late.staged_at, late.length
    differences = _NO_BITS
    for offset in range(0, known_bytes, _PIECE_BYTES):
        nbytes = min(_PIECE_BYTES, known_bytes - offset)
        found = bytes_at(readable(sanitizer, late.target + offset, nbytes, 0), nbytes)
        left = bytes_at(known + offset, nbytes)
        for at in range(nbytes):
            differences = np.uint8(differences | found[at] ^ left[at])
    if differences != 0:
        report_change(sanitizer, Mistake.CHANGED_TARGET.value, late.step, late.qpn, late.origin)


@kernel
def _remove(sanitizer: Sanitizer, late: LateWrite) -> None:
    late.length = 0
    nic = nic_at(sanitizer.nic, 0)
    nic.late_writes -= 1
    if nic.late_writes == 0:
        sanitizer.late_count = sanitizer.stage_used = 0


@shared_kernel
def _land(sanitizer: Sanitizer, late: LateWrite) -> None:
    check(late.length > 0)
    if _is_watched(late):
        _remove(sanitizer, late)
        return
    for offset in range(0, late.length, _PIECE_BYTES):
        nbytes = min(_PIECE_BYTES, late.length - offset)
        _put(sanitizer, late.target + offset, late.staged_at + offset, nbytes)
    if sanitizer.memory != NULL:
        call(sanitizer.finish_writes, sanitizer.memory, 0, 0, 0)
    _remove(sanitizer, late)


@kernel
def _check_and_land(sanitizer: Sanitizer, late: LateWrite) -> None:
    if not _is_watched(late):  # its WRITE may never come
        _check_target(sanitizer, late)
    _land(sanitizer, late)


@kernel
def land_steps(sanitizer: Sanitizer, step: int, qpn: int) -> None:
    """Land the payload of one kind of step, for a queue pair or for ``ANY_QP``."""
    for index in range(sanitizer.late_count):
        late = late_write_at(sanitizer.lates, index)
        is_meant = qpn == ANY_QP or (late.qpn == qpn and late.is_ahead == 0)
        if late.length != 0 and late.step == step and is_meant:
            _check_and_land(sanitizer, late)


@kernel
def end_relaxed(sanitizer: Sanitizer) -> None:
    """Land the bodies of WRITEs, and let their queue pairs acknowledge them."""
    if sanitizer.relaxed_until == 0:
        return
    sanitizer.relaxed_until = 0
    for index in range(sanitizer.late_count):
        qp_of(sanitizer, late_write_at(sanitizer.lates, index).qpn).answers_from = 0
    land_steps(sanitizer, Step.WRITE.value, ANY_QP)


@kernel
def _land_all(sanitizer: Sanitizer) -> None:
    end_relaxed(sanitizer)
    land_steps(sanitizer, Step.RECEIVE.value, ANY_QP)
    land_steps(sanitizer, Step.FETCH.value, ANY_QP)


@kernel
def land_polled(sanitizer: Sanitizer) -> None:
    """Land the payload whose completion, or a later one of that queue, has been polled."""
    cqs = nic_at(sanitizer.nic, 0).cqs
    for index in range(sanitizer.late_count):
        late = late_write_at(sanitizer.lates, index)
        has_queue = late.length != 0 and late.step != Step.WRITE.value
        if has_queue and cq_at(cqs, late.cq).head > late.cq_tail:
            _check_and_land(sanitizer, late)


@kernel
def land_due(sanitizer: Sanitizer) -> None:
    """Land the payload whose time is up. A completion also follows all earlier WRITEs."""
    nic = nic_at(sanitizer.nic, 0)
    if nic.now >= sanitizer.relaxed_until or nic.completions != sanitizer.completions:
        end_relaxed(sanitizer)
    sanitizer.completions = nic.completions
    for index in range(sanitizer.late_count):
        late = late_write_at(sanitizer.lates, index)
        if late.length != 0 and nic.now >= late.due:
            place_of(sanitizer, late.origin).is_unpolled = 1
            _check_and_land(sanitizer, late)


@kernel
def _land_under(sanitizer: Sanitizer, start: int, nbytes: int, writing_qpn: int) -> None:
    """Land the payload for a range that the NIC is about to use, and end the watches of it."""
    for index in range(sanitizer.late_count):
        late = late_write_at(sanitizer.lates, index)
        if overlap(late.target, late.length, start, nbytes):
            if _is_watched(late) and late.qpn == writing_qpn:
                _check_target(sanitizer, late)
            _check_and_land(sanitizer, late)


@kernel
def settle_range(sanitizer: Sanitizer, start: int, nbytes: int, lands: bool) -> None:
    """Land the payload for a range that its program may have given up, or else forget it."""
    for index in range(sanitizer.late_count):
        late = late_write_at(sanitizer.lates, index)
        if not overlap(late.target, late.length, start, nbytes):
            continue
        if lands:
            _land(sanitizer, late)
        else:
            _remove(sanitizer, late)


@kernel
def expect(sanitizer: Sanitizer, step: int, qp: Qp, origin: int, nbytes: int) -> None:
    """Have up to ``nbytes`` of the NIC's next writes be late."""
    nic, coming = nic_at(sanitizer.nic, 0), late_write_at(sanitizer.coming, 0)
    coming.step, coming.qpn, coming.origin, coming.length = step, qp.qpn, origin, nbytes
    coming.cq = qp.send_cq if step == Step.FETCH.value else qp.recv_cq
    coming.cq_tail = cq_at(nic.cqs, coming.cq).tail
    coming.due, coming.is_ahead = nic.now + UNPOLLED_NS, 0


@kernel
def expect_target(sanitizer: Sanitizer, step: int, qp: Qp, origin: int, nbytes: int) -> None:
    """Have the payload of a receive, a READ or an atomic wait for its poll."""
    is_polled = origin != 0 and place_of(sanitizer, origin).is_unpolled == 0
    expect(sanitizer, step, qp, origin, nbytes if is_polled else 0)


@kernel
def expect_write(sanitizer: Sanitizer, qp: Qp, region: Mr) -> None:
    """Have a WRITE's end overtake its body if the region allows that; else keep all in order."""
    nic = nic_at(sanitizer.nic, 0)
    body_bytes = max(int(qp.write_left) - _EARLY_BYTES, 0)
    if region.access & AccessFlags.RELAXED_ORDERING.value == 0:
        end_relaxed(sanitizer)
    elif sanitizer.relaxed_until == 0 and nic.now >= sanitizer.relaxes_from:
        sanitizer.relaxes_from = spend_delay(sanitizer.relaxes_from, nic.now, RELAXED_NS)
        sanitizer.relaxed_until = nic.now + RELAXED_NS
        sanitizer.delayed_writes += 1
        body_bytes = body_bytes or int(qp.write_left)  # a short one may precede its flag
    is_late = sanitizer.relaxed_until != 0 and body_bytes > 0
    if is_late:  # programs take the sender's completion as proof, so the ACK waits too
        qp.answers_from = sanitizer.relaxed_until
    expect(sanitizer, Step.WRITE.value, qp, 0, body_bytes if is_late else 0)


@kernel
def _entry_for(sanitizer: Sanitizer, target: int) -> LateWrite:
    """Return the last entry if the coming bytes continue it, or else a new one."""
    coming = late_write_at(sanitizer.coming, 0)
    if sanitizer.late_count != 0:
        last = late_write_at(sanitizer.lates, sanitizer.late_count - 1)
        follows = last.length != 0 and last.target + last.length == target
        is_alike = last.step == coming.step and last.qpn == coming.qpn
        is_alike &= last.cq_tail == coming.cq_tail and last.is_ahead == coming.is_ahead
        if follows and is_alike and last.origin == coming.origin:
            return last
    check(sanitizer.late_count < MAX_LATE_WRITES)
    copy(sanitizer.lates + sanitizer.late_count * _ENTRY_BYTES, sanitizer.coming, _ENTRY_BYTES)
    late = late_write_at(sanitizer.lates, sanitizer.late_count)
    late.target, late.length, late.staged_at = target, 0, sanitizer.stage + sanitizer.stage_used
    sanitizer.late_count += 1
    sanitizer.delayed_targets += late.step != Step.WRITE.value
    nic_at(sanitizer.nic, 0).late_writes += 1
    return late


@kernel
def _stage(sanitizer: Sanitizer, target: int, source: Address[bytes], nbytes: int) -> None:
    late = _entry_for(sanitizer, target)
    late.length += nbytes
    copy(sanitizer.stage + sanitizer.stage_used, source, nbytes)
    sanitizer.stage_used += nbytes


@kernel
def _is_free(sanitizer: Sanitizer, target: int, nbytes: int) -> bool:
    """Whether the stage has room for a range, and nothing of it yet."""
    is_free = sanitizer.late_count < MAX_LATE_WRITES
    for index in range(sanitizer.late_count):
        late = late_write_at(sanitizer.lates, index)
        is_free &= not overlap(late.target, late.length, target, nbytes)
    return bool(is_free and sanitizer.stage_used + nbytes <= STAGE_BYTES)


@kernel
def spoil_ahead(sanitizer: Sanitizer, step: int, qp: Qp, request: Wqe | Rqe, left: int) -> None:
    """Spoil or watch the first bytes of a target whose payload only a hold keeps away."""
    nic = nic_at(sanitizer.nic, 0)
    pd = receive_domain(nic, qp) if step == Step.RECEIVE.value else qp.pd
    expect_target(sanitizer, step, qp, request.origin, left)
    coming = late_write_at(sanitizer.coming, 0)
    left, coming.length, coming.is_ahead = coming.length, 0, 1
    for index in range(request.num_sge):
        key, address = request.sge_lkey[index], request.sge_addr[index]
        nbytes = min(request.sge_length[index], left)
        left -= nbytes
        target = int(local_address(nic, pd, key, address, nbytes, _LOCAL_WRITE))
        if target == NULL or not _is_free(sanitizer, target, nbytes):
            continue
        for start in range(target, target + nbytes, _PIECE_BYTES):
            piece_bytes = min(_PIECE_BYTES, target + nbytes - start)
            _stage(sanitizer, start, readable(sanitizer, start, piece_bytes, 0), piece_bytes)
    spoil_staged(sanitizer)
    if sanitizer.memory != NULL:
        call(sanitizer.finish_writes, sanitizer.memory, 0, 0, 0)


def _write(address: Address[Sanitizer], target: int, source: Address[bytes], nbytes: int) -> int:
    sanitizer = sanitizer_at(address, 0)
    coming = late_write_at(sanitizer.coming, 0)
    _land_under(sanitizer, target, nbytes, coming.qpn)
    if sanitizer.late_count == MAX_LATE_WRITES or sanitizer.stage_used + nbytes > STAGE_BYTES:
        _land_all(sanitizer)
        coming.length = 0
    late_bytes = min(nbytes, int(coming.length))
    if late_bytes > 0:
        coming.length -= late_bytes
        _stage(sanitizer, target, source, late_bytes)
    if late_bytes < nbytes:
        _put(sanitizer, target + late_bytes, source + late_bytes, nbytes - late_bytes)
    return 0


def _read(address: Address[Sanitizer], source: int, nbytes: int, left: int) -> int:
    sanitizer = sanitizer_at(address, 0)
    _land_under(sanitizer, source, nbytes + max(left, 0), _NO_QP)
    return int(readable(sanitizer, source, nbytes, left))


FOREIGN_READ = exported(_read)
FOREIGN_WRITE = exported(_write)
