"""Memory access: key checks, SGE lists, atomic words and windows (IBTA 1.7 section 10.6.6)."""

from __future__ import annotations

from emulator.roce._mkey_kernels import begin_use, mkey_admits, use_mkey
from emulator.roce.state import (
    MAX_FRAME_BYTES,
    MAX_INLINE_BYTES,
    MAX_SGE,
    MKEY_REFUSED,
    MR_MKEY,
    MR_REGION,
    MR_WINDOW_1,
    MR_WINDOW_2,
    OWNER_SHIFT,
    MkeyOp,
    Mr,
    Nic,
    Qp,
    Rqe,
    Step,
    Wqe,
    mr_at,
)
from emulator.wire._byte_kernels import signed
from kvlane.kernels._summed_copy_kernels import copy_and_sum
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.atomics import prefetch
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import accessor, copy, copy_past_cache
from kvlane.kernels.native.records import NULL, Address
from kvlane.transport.verbs.enums import AccessFlags, SendFlags

_WRITE_AHEAD_BYTES = 1024
"""Little, because a destination is often cached already, and prefetching then only costs."""
_CACHE_LINE_BYTES = 64
WORD_BYTES = 8
REQUEST, RESPONSE, UNCACHED_RESPONSE = range(3)
"""The ways of incoming payload. Other threads see the last only after a full fence."""
_LOW = 0xFFFFFFFF
_FLUSH = int(AccessFlags.FLUSH_GLOBAL | AccessFlags.FLUSH_PERSISTENT)
_REMOTE = int(
    AccessFlags.REMOTE_READ | AccessFlags.REMOTE_WRITE | AccessFlags.REMOTE_ATOMIC | _FLUSH
)


class _Word:
    """Eight bytes in host order, at any alignment."""

    value: int


_word_at = accessor(_Word)


@kernel
def tell_step(nic: Nic, step: int, qpn: int, detail: int) -> None:
    """Show a ``Step`` to the sanitizer, if there is one."""
    if nic.on_step != 0:
        call(nic.on_step, nic.foreign, step, qpn, detail)


@kernel
def readable(nic: Nic, source: Address[bytes], nbytes: int, left: int) -> Address[bytes]:
    """Return where this process can read ``nbytes`` of a message that has ``left`` more."""
    if source >> OWNER_SHIFT == 0:
        return source
    check(nic.foreign_read != 0)
    return Address(call(nic.foreign_read, nic.foreign, source, nbytes, left))


@kernel
def copy_out(nic: Nic, destination: Address[bytes], source: Address[bytes], nbytes: int) -> None:
    """Append payload to the current frame, and sum it in the same pass."""
    check(nbytes >= 0 and nic.tx_bytes < destination - nic.tx_arena)
    check(destination - nic.tx_arena + nbytes <= nic.tx_bytes + MAX_FRAME_BYTES)
    nic.tx_payload_sum = copy_and_sum(nic.tx_payload_sum, destination, source, nbytes, False)


@kernel
def copy_in(
    nic: Nic, destination: Address[bytes], source: Address[bytes], nbytes: int, left: int
) -> None:
    """Copy a packet's payload into memory, and prefetch from the ``left`` bytes that follow."""
    check(destination != 0 and 0 <= nbytes <= nic.port_mtu and left >= 0)
    if destination >> OWNER_SHIFT != 0:
        check(nic.foreign_write != 0)
        call(nic.foreign_write, nic.foreign, destination, source, nbytes)
        return
    copy(destination, source, nbytes)
    _fetch(destination + nbytes, min(left, _WRITE_AHEAD_BYTES))


@kernel
def _fetch(address: Address[bytes], nbytes: int) -> None:
    for offset in range(0, nbytes, _CACHE_LINE_BYTES):
        prefetch(address + offset)


@kernel
def host_address(nic: Nic, qp: Qp, key: int, addr: int, length: int, access: int) -> Address[bytes]:
    """Translate a remote range to an address in this process; return NULL if access is denied."""
    index = opened_by(nic, qp, key, access)
    if index == 0 or length < 0:
        return NULL
    return _place(mr_at(nic.mrs, index), addr, length)


@kernel
def peer_may_use(nic: Nic, qp: Qp, key: int, addr: int, length: int, access: int) -> bool:
    """Whether a region, a window or an mkey opens a range to the queue pair's peer."""
    is_plain = host_address(nic, qp, key, addr, length, access) != NULL
    return is_plain or mkey_admits(nic, qp.pd, key, addr, length, access)


@kernel
def opened_by(nic: Nic, qp: Qp, key: int, access: int) -> int:
    """Return the index of the region or window of ``key``, or 0 if access is denied. The protection
    domain must match, and for a type 2 window the QP (IBTA 1.7 section 10.6.6.3)."""
    index = (key >> 8) & nic.key_index_mask
    if index <= 0 or index >= nic.mr_capacity:
        return 0
    mr = mr_at(nic.mrs, index)
    if mr.key != key or mr.pd != qp.pd or (mr.access & access) != access:
        return 0
    if mr.kind == MR_WINDOW_2 and mr.qpn != qp.qpn:
        return 0
    if mr.kind != MR_REGION and mr.length > 0:  # a window closes with its region
        check(mr_at(nic.mrs, (mr.region >> 8) & nic.key_index_mask).key == mr.region)
    return int(index)


@kernel
def _place(mr: Mr, addr: int, length: int) -> Address[bytes]:
    """Return the address of a range in this process, or NULL if ``mr`` does not have it all."""
    check(mr.key != 0 and length >= 0)
    # Compare offsets, not ends: an address near 2^63 must not wrap around into the region.
    offset = addr - mr.addr
    if offset < 0 or offset > mr.length or length > mr.length - offset:
        return NULL
    if offset < mr.unmapped_to and offset + length > mr.unmapped_from:
        return NULL
    return Address(mr.host_addr + offset)


@kernel
def local_address(
    nic: Nic, pd: int, key: int, addr: int, length: int, access: int
) -> Address[bytes]:
    """Translate a range by its lkey; return NULL if access is denied. Windows have no lkey."""
    index = (key >> 8) & nic.key_index_mask
    if index <= 0 or index >= nic.mr_capacity or length < 0:
        return NULL
    mr = mr_at(nic.mrs, index)
    if mr.key != key or mr.kind != MR_REGION or mr.pd != pd or (mr.access & access) != access:
        return NULL
    return _place(mr, addr, length)


@kernel
def sges_allowed(nic: Nic, pd: int, entry: Wqe | Rqe, access: int) -> bool:
    """True when every SGE of a WQE or RQE is inside a region of ``pd`` that permits ``access``."""
    for i in range(entry.num_sge):
        key, addr, length = entry.sge_lkey[i], entry.sge_addr[i], entry.sge_length[i]
        is_plain = length == 0 or local_address(nic, pd, key, addr, length, access) != NULL
        if not is_plain and not mkey_admits(nic, pd, key, addr, length, access):
            return False
    return True


@kernel
def gather(
    nic: Nic, qp: Qp, wqe: Wqe, offset: int, length: int, destination: Address[bytes]
) -> bool:
    """Copy message bytes [offset, offset + length) out of a WQE; return False on an invalid key.
    Every packet checks the keys, since a region may be deregistered in mid-message."""
    check(offset >= 0 and 0 <= length <= qp.mtu and offset + length <= wqe.length)
    if (wqe.send_flags & SendFlags.INLINE.value) != 0:
        index = qp.sq_next % qp.sq_size
        copy_out(nic, destination, qp.inline_data + index * MAX_INLINE_BYTES + offset, length)
        return True
    skip, payload = offset, destination
    for i in range(wqe.num_sge):
        if length <= 0:
            break
        element = wqe.sge_length[i]
        if skip >= element:
            skip -= element
            continue
        chunk = min(element - skip, length)
        key, addr, left = wqe.sge_lkey[i], wqe.sge_addr[i] + skip, element - skip - chunk
        source = local_address(nic, qp.pd, key, addr, chunk, 0)
        if source == NULL:
            use = begin_use(nic, qp.pd, key, addr, chunk, 0)
            use.left, use.begins, use.ends = left, skip == 0, 1
            use.serial, use.is_repeated = wqe.last_psn * MAX_SGE + i, qp.tx_psn != qp.high_psn
            source = Address(use_mkey(nic, qp, MkeyOp.SEND.value))
            if source == NULL:
                return False
        copy_out(nic, destination, readable(nic, source, chunk, left), chunk)
        destination += chunk
        length -= chunk
        skip = 0
    tell_step(nic, Step.GATHER.value, qp.qpn, payload)
    return True


@kernel
def scatter(
    nic: Nic,
    qp: Qp,
    pd: int,
    entry: Wqe | Rqe,
    part: tuple[int, int, bool],
    source: Address[bytes],
    way: int,
) -> bool:
    """Copy ``part`` (message offset, length, whether it is the last) into an SGE list.

    Return False, possibly after a partial copy, if a key no longer permits local writes.
    """
    skip, length, is_last = part
    check(skip >= 0 and 0 <= length <= nic.port_mtu and skip + length <= entry.length)
    access = AccessFlags.LOCAL_WRITE.value
    for i in range(entry.num_sge):
        if length <= 0:
            break
        element = entry.sge_length[i]
        if skip >= element:
            skip -= element
            continue
        chunk = min(element - skip, length)
        key, addr = entry.sge_lkey[i], entry.sge_addr[i] + skip
        target = local_address(nic, pd, key, addr, chunk, access)
        if target == NULL:
            use = begin_use(nic, pd, key, addr, chunk, access)
            use.payload, use.is_response, use.begins = source, way != REQUEST, skip == 0
            use.ends = skip + chunk == element or (is_last and chunk == length)
            if use_mkey(nic, qp, MkeyOp.RECEIVE.value) == MKEY_REFUSED:
                return False
        elif way == UNCACHED_RESPONSE:
            copy_past_cache(target, source, chunk)
        else:
            copy_in(nic, target, source, chunk, element - skip - chunk)
        source += chunk
        length -= chunk
        skip = 0
    return True


@kernel
def load_word(address: Address[bytes]) -> int:
    """Load 8 bytes in host order."""
    return int(_word_at(Address(address), 0).value)


@kernel
def store_word(address: Address[bytes], value: int) -> None:
    """Store 8 bytes in host order."""
    _word_at(Address(address), 0).value = value


@kernel
def store_host_word(nic: Nic, target: Address[bytes], value: int) -> None:
    """Store 8 bytes in registered memory."""
    check(target != 0)
    if target >> OWNER_SHIFT == 0:
        store_word(target, value)
    else:
        store_word(nic.scratch, value)
        call(nic.foreign_write, nic.foreign, target, nic.scratch, WORD_BYTES)


@kernel
def add_wrapping(a: int, b: int) -> int:
    """Add signed numbers modulo 2^64, without an intermediate overflow."""
    low = (a & _LOW) + (b & _LOW)
    high = (a >> 32) + (b >> 32) + (low >> 32)
    return signed(high & _LOW, low & _LOW)


@kernel
def window_of(nic: Nic, key: int) -> int:
    """Index of the window with this key, or 0."""
    index = (key >> 8) & nic.key_index_mask
    if index <= 0 or index >= nic.mr_capacity:
        return 0
    mr = mr_at(nic.mrs, index)
    if mr.key != key or mr.kind in (MR_REGION, MR_MKEY):
        return 0
    return int(index)


@kernel
def _region_permits(nic: Nic, qp: Qp, wqe: Wqe) -> bool:
    """Return whether the region allows the range and access that a bind asks for."""
    needed = AccessFlags.MW_BIND.value | (wqe.mw_access & _FLUSH)
    if (wqe.mw_access & (AccessFlags.REMOTE_WRITE.value | AccessFlags.REMOTE_ATOMIC.value)) != 0:
        needed |= AccessFlags.LOCAL_WRITE.value
    return local_address(nic, qp.pd, wqe.mw_lkey, wqe.mw_addr, wqe.mw_length, needed) != 0


@kernel
def bind_window(nic: Nic, qp: Qp, wqe: Wqe) -> bool:
    """Bind a window, or close it if the length is 0; return False if that is not allowed."""
    index = window_of(nic, wqe.mw_key)
    if index == 0:
        return False
    window = mr_at(nic.mrs, index)
    if window.pd != qp.pd or wqe.mw_length < 0:
        return False
    # A type 2 window that is bound must be invalidated before it is bound anew.
    if window.kind == MR_WINDOW_2 and window.length > 0 and wqe.mw_length > 0:
        return False
    if wqe.mw_length > 0 and not _region_permits(nic, qp, wqe):
        return False
    window.key = (index << 8) | (wqe.mw_new_key & 0xFF)
    window.length = wqe.mw_length
    window.qpn = qp.qpn if window.kind == MR_WINDOW_2 else 0
    window.access = wqe.mw_access & _REMOTE
    if wqe.mw_length > 0:
        mr = mr_at(nic.mrs, (wqe.mw_lkey >> 8) & nic.key_index_mask)
        check(mr.key == wqe.mw_lkey and mr.kind == MR_REGION)
        check(0 <= wqe.mw_addr - mr.addr <= mr.length - wqe.mw_length)
        window.host_addr = mr.host_addr + (wqe.mw_addr - mr.addr)
        window.addr = 0 if (wqe.mw_access & AccessFlags.ZERO_BASED.value) != 0 else wqe.mw_addr
        window.region = mr.key
    else:
        window.access = 0
        window.region = 0
    return True


@kernel
def invalidate_window(nic: Nic, qp: Qp, key: int) -> bool:
    """Close a type 2 window; return False if ``key`` names none that this QP may close."""
    index = window_of(nic, key)
    if index == 0:
        return False
    window = mr_at(nic.mrs, index)
    if window.kind == MR_WINDOW_1 or window.pd != qp.pd or window.qpn not in (0, qp.qpn):
        return False
    window.access = window.length = window.qpn = window.region = 0
    return True
