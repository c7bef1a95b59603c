"""Access checks and copies: local memory by lkey, and a peer's memory by rkey."""

from __future__ import annotations

from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.atomics import full_fence, load_acquire, store_release
from kvlane.kernels.native.records import NULL, Address
from kvlane.transport.shm import _foreign_kernels as foreign
from kvlane.transport.shm import _ring_kernels as ring
from kvlane.transport.shm import layout
from kvlane.transport.shm._channel_kernels import copy_shared, sum_over
from kvlane.transport.shm._completion_kernels import believable
from kvlane.transport.verbs.enums import AccessFlags, WcStatus, WrOpcode

_REGION_BYTES = int(layout.REGION.itemsize)
_ADDR, _LENGTH, _ACCESS, _MAP_ID, _MAP_OFFSET = 8, 16, 24, 32, 40
assert (layout.REGION.names or ())[:6] == (
    "key",
    "addr",
    "length",
    "access",
    "map_id",
    "map_offset",
)
assert _MAP_ID == layout.REGION_MAP_ID
_MAX_WORD = (1 << 63) - 1

UNREACHABLE = foreign.UNREACHABLE
LATER = -2
"""Returned in place of a ``WcStatus``: retry after a pending mapping or PUT."""


@kernel
def is_inside(addr: int, length: int, start: int, room: int) -> bool:
    """Whether one range lies inside another. No input can cause an overflow."""
    if start < 0 or room < 0 or room > _MAX_WORD - start:
        return False
    if addr < start or length < 0 or length > room:
        return False
    return bool(addr - start <= room - length)


@kernel
def opens(context: layout.Context, key: int, addr: int, length: int, access: int) -> bool:
    """Whether a local key grants ``access`` to a range of this process's memory."""
    region = layout.region_at(context.board + layout.BOARD_REGIONS, key & layout.REGION_INDEX_MASK)
    if key <= 0 or region.key != key or region.access & access != access:
        return False
    return is_inside(addr, length, region.addr, region.length)


@kernel
def move(
    context: layout.Context,
    qp: layout.Qp,
    peer: layout.Peer,
    entry: layout.SendEntry,
    at: tuple[int, int, bool],
) -> int:
    """Copy one chunk of an RDMA request; return a ``WcStatus``, ``UNREACHABLE`` or ``LATER``.

    ``at`` is (offset, length, is a write). The owner revokes a key and then waits for active
    copies, so the copy is marked active before the key is read (Dekker's protocol).
    """
    check(0 < at[1] <= layout.CHUNK_BYTES and 0 <= at[0] <= entry.length - at[1])
    check(at[2] == (entry.opcode != WrOpcode.RDMA_READ.value))
    check(qp.active % 2 == 0)  # the last copy was marked as ended
    qp.active += 1
    store_release(qp.outbound + layout.CHANNEL_ACTIVE, qp.active)
    full_fence()
    status = load_acquire(qp.outbound + layout.CHANNEL_VERDICT)
    if status == WcStatus.SUCCESS.value:
        status = _move_by_key(context, qp, peer, entry, at)
    else:
        status = believable(status)
    qp.active += 1
    store_release(qp.outbound + layout.CHANNEL_ACTIVE, qp.active)
    return int(status)


@kernel
def _place(
    peer: layout.Peer, wanted: tuple[int, int, int], writes: bool
) -> tuple[bool, int, Address[bytes]]:
    """Check a range (address, rkey, length) of a peer; return the verdict, the ID of its mapping,
    and its address here or NULL. Each word is read once, because the peer may change it."""
    check(peer.board != 0)
    addr, rkey, length = wanted
    region = peer.board + layout.BOARD_REGIONS + (rkey & layout.REGION_INDEX_MASK) * _REGION_BYTES
    key = load_acquire(region)
    start = load_acquire(region + _ADDR)
    needed = AccessFlags.REMOTE_WRITE.value if writes else AccessFlags.REMOTE_READ.value
    permitted = rkey > 0 and key == rkey and load_acquire(region + _ACCESS) & needed != 0
    if not permitted or not is_inside(addr, length, start, load_acquire(region + _LENGTH)):
        return False, 0, NULL
    map_id, map_offset = load_acquire(region + _MAP_ID), load_acquire(region + _MAP_OFFSET)
    if load_acquire(region) != rkey:  # a revocable owner reuses an entry without waiting
        return False, 0, NULL
    return True, int(map_id), mapped_at(peer, map_id, map_offset, addr - start, length)


@kernel
def reads_unshared(peer: layout.Peer, entry: layout.SendEntry) -> bool:
    """Whether a request is a permitted READ of bytes that the peer does not share."""
    if entry.opcode != WrOpcode.RDMA_READ.value or entry.length == 0:
        return False
    return is_unshared(peer, entry)


@kernel
def is_unshared(peer: layout.Peer, entry: layout.SendEntry) -> bool:
    """Whether a READ or WRITE is permitted, and names bytes that the peer does not share."""
    writes = entry.opcode != WrOpcode.RDMA_READ.value
    permitted, map_id, _ = _place(peer, (entry.remote_addr, entry.rkey, entry.length), writes)
    return permitted and map_id == layout.NO_MAP


@kernel
def _move_by_key(
    context: layout.Context,
    qp: layout.Qp,
    peer: layout.Peer,
    entry: layout.SendEntry,
    at: tuple[int, int, bool],
) -> int:
    """Check the rkey and copy."""
    check(qp.active % 2 == 1)  # the owner of the key waits for this copy
    permitted, map_id, first = _place(peer, (entry.remote_addr, entry.rkey, entry.length), at[2])
    if not permitted:
        return WcStatus.REM_ACCESS_ERR.value
    local, mapped = entry.local_addr + at[0], first + at[0] if first != 0 else NULL
    if mapped == 0 and _may_be_mapped_soon(context, qp, map_id):
        return LATER
    if mapped == 0 and peer.why_not_reached != 0:
        return UNREACHABLE
    if not _is_all_put(qp):
        return LATER
    if mapped == 0:
        status = foreign.move(context, peer, entry.remote_addr + at[0], local, at)
        if status == WcStatus.SUCCESS.value and not at[2]:
            sum_over(entry.sum_addr, local, at[1])
        return int(status)
    if at[2]:
        copy_shared(context.channels, mapped, local, at[1], NULL)
    else:
        copy_shared(context.channels, local, mapped, at[1], entry.sum_addr)
    return WcStatus.SUCCESS.value


@kernel
def mapped_at(
    peer: layout.Peer, map_id: int, start: int, offset: int, nbytes: int
) -> Address[bytes]:
    """Return the local address of ``start + offset`` in a peer's memory, or NULL if not mapped. The
    peer's values are checked against this process's own record of the mapping."""
    if map_id < 0 or map_id >= layout.MAP_CAPACITY:
        return NULL
    mapping = layout.map_at(peer.maps, map_id)
    if mapping.address == 0 or start < 0 or start > mapping.length:
        return NULL
    if not is_inside(offset, nbytes, 0, mapping.length - start):
        return NULL
    address: Address[bytes] = mapping.address + start + offset
    return address


@kernel
def _may_be_mapped_soon(context: layout.Context, qp: layout.Qp, map_id: int) -> bool:
    """Whether to wait for a MAP message that may be unread. A retry returns False."""
    if map_id < 0 or map_id >= layout.MAP_CAPACITY or qp.awaited_map == map_id + 1:
        return False
    qp.awaited_map = map_id + 1
    context.attend_due = 1
    return True


@kernel
def _is_all_put(qp: layout.Qp) -> bool:
    """Whether the peer has executed all PUTs, which a direct copy must not overtake."""
    check(0 <= qp.put_end <= qp.tx_tail)
    if qp.put_end == 0:
        return True
    if ring.taken(qp.outbound, qp.tx_head, qp.tx_tail) < qp.put_end:
        return False
    qp.put_end = 0
    return True
