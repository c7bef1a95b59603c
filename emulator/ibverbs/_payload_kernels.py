"""Copies between packets and a program's memory.

A system call for each packet would cost more than the packet. So reads fetch the rest of their
message ahead, the atomics of a burst share one read, and the writes of a burst leave together.
"""

from __future__ import annotations

import errno

import numpy as np
from numba import types

from emulator.ibverbs.layout import BOUNCE, CONTEXT_PAGE, STAGE_BYTES, offset_of
from emulator.ibverbs.state import (
    MAX_VECTORS,
    SMALL_BYTES,
    WINDOW_BYTES,
    Bridge,
    Context,
    bridge_at,
    context_at,
    vector_at,
)
from emulator.roce.state import ADDRESS_MASK, FOR_ATOMIC, OWNER_SHIFT
from kvlane.kernels.jit import external, kernel
from kvlane.kernels.jit.target import TARGET
from kvlane.kernels.native.calls import exported
from kvlane.kernels.native.rawmem import array_accessor, copy, publish, stack_words
from kvlane.kernels.native.records import Address

_BOUNCE_AT = offset_of(CONTEXT_PAGE, "bounce")
_ORDER_BYTES = BOUNCE.itemsize
_AHEAD_BYTES = 64 * 1024
"""Little enough to stay cached, and to waste little when the window closes."""
_REORDERS_STORES = TARGET.machine != "x86_64"
"""Linux puts no fence between the ranges of one copy, so each needs a copy of its own then."""
_MSG_NOSIGNAL = 0x4000

_process_vm_readv = external("process_vm_readv", types.int64(*(types.int64,) * 6))
_process_vm_writev = external("process_vm_writev", types.int64(*(types.int64,) * 6))
_pread = external("pread", types.int64(*(types.int64,) * 4))
_pwrite = external("pwrite", types.int64(*(types.int64,) * 4))
_send = external("send", types.int64(*(types.int64,) * 4))
_recv = external("recv", types.int64(*(types.int64,) * 4))
_errno_location = external("__errno_location", types.int64())
_ints_at = array_accessor(np.dtype(np.int32))


@kernel
def send_words(fd: int, words: Address[int], nbytes: int) -> bool:
    """Send one message on a socket; return False if its peer has gone."""
    return bool(_send(fd, words, nbytes, _MSG_NOSIGNAL) == nbytes)


@kernel
def _copy_by_file(bridge: Bridge, context: Context, done_bytes: int, writes: bool) -> bool:
    """Copy the rest through /proc/PID/mem, which ignores the pages' protection as a card does."""
    range_index = 0
    offset = 0
    for index in range(bridge.vector_count):
        piece = vector_at(bridge.vectors, index)
        place = vector_at(bridge.ranges, range_index)
        skipped = min(done_bytes, piece.length)
        done_bytes -= skipped
        address = place.start + offset + skipped
        left = piece.length - skipped
        if writes:
            moved = _pwrite(context.memory_fd, piece.start + skipped, left, address)
        else:
            moved = _pread(context.memory_fd, piece.start + skipped, left, address)
        if left != 0 and moved != left:
            context.error_address = address + max(moved, 0)
            return False
        offset += piece.length
        if offset == place.length:
            range_index += 1
            offset = 0
    return True


@kernel
def _copy_directly(bridge: Bridge, context: Context, nbytes: int, writes: bool) -> int:
    pid, vectors, count = context.pid, bridge.vectors, bridge.vector_count
    if writes:
        done = _process_vm_writev(pid, vectors, count, bridge.ranges, bridge.range_count, 0)
    else:
        done = _process_vm_readv(pid, vectors, count, bridge.ranges, bridge.range_count, 0)
    if done == nbytes:
        return 0
    error = int(_ints_at(Address(_errno_location()), 1)[0]) if done < 0 else errno.EFAULT
    return 0 if _copy_by_file(bridge, context, max(done, 0), writes) else error


@kernel
def _order_copy(fd: int, address: int, nbytes: int, writes: bool) -> int:
    """Have the library's thread copy, and wait for its errno."""
    order = stack_words(3)
    order[0], order[1], order[2] = address, nbytes, writes
    if not send_words(fd, order.ctypes.data, _ORDER_BYTES):
        return errno.ESRCH
    while True:
        received = _recv(fd, order.ctypes.data, 8, 0)
        if received == 8:
            return int(order[0])
        if received >= 0 or _ints_at(Address(_errno_location()), 1)[0] != errno.EINTR:
            return errno.ESRCH


@kernel
def _bounce(bridge: Bridge, context: Context, address: int, nbytes: int, writes: bool) -> int:
    shared = context.page + _BOUNCE_AT
    if not writes:
        error = _order_copy(context.bounce_fd, address, nbytes, writes)
        copy(bridge.stage, shared, nbytes)
        return error
    for index in range(bridge.vector_count):
        piece = vector_at(bridge.vectors, index)
        copy(shared, piece.start, piece.length)
        shared += piece.length
    return _order_copy(context.bounce_fd, address, nbytes, writes)


@kernel
def _move(bridge: Bridge, writes: bool) -> None:
    """Copy between the vectors and the ranges. A failure stops the bridge."""
    context = context_at(bridge.contexts, bridge.pending_end >> OWNER_SHIFT)
    address, nbytes = vector_at(bridge.ranges, 0).start, bridge.pending_bytes
    if context.error == 0:
        context.error_address = address
        publish()
        if context.bounce_fd < 0:
            context.error = _copy_directly(bridge, context, nbytes, writes)
        else:
            context.error = _bounce(bridge, context, address, nbytes, writes)
    if context.error != 0:
        bridge.has_fault = 1
    bridge.vector_count = bridge.range_count = bridge.pending_bytes = 0


@kernel
def _add_piece(
    bridge: Bridge, local: Address[bytes], foreign: int, nbytes: int, extends: bool
) -> None:
    """Add a vector, and either extend the last range or begin a new one."""
    vector = vector_at(bridge.vectors, bridge.vector_count)
    vector.start, vector.length = local, nbytes
    bridge.vector_count += 1
    if extends and bridge.range_count != 0:
        vector_at(bridge.ranges, bridge.range_count - 1).length += nbytes
    else:
        place = vector_at(bridge.ranges, bridge.range_count)
        place.start, place.length = Address(foreign & ADDRESS_MASK), nbytes
        bridge.range_count += 1
    bridge.pending_end = foreign + nbytes
    bridge.pending_bytes += nbytes


@kernel
def _bounces(bridge: Bridge, foreign: int) -> bool:
    return bool(context_at(bridge.contexts, foreign >> OWNER_SHIFT).bounce_fd >= 0)


@kernel
def finish_writes(bridge: Bridge) -> None:
    """Carry out the pending writes. This must precede their acknowledgements and completions."""
    if bridge.vector_count != 0:
        _move(bridge, True)


@kernel
def _fetch(bridge: Bridge, local: Address[bytes], foreign: int, nbytes: int) -> None:
    finish_writes(bridge)
    _add_piece(bridge, local, foreign, nbytes, False)
    _move(bridge, False)


def _write(address: Address[Bridge], target: int, source: Address[bytes], nbytes: int) -> int:
    bridge = bridge_at(address, 0)
    # A small write may be a flag. Its own range makes it land after the earlier bytes.
    extends = target == bridge.pending_end and nbytes > SMALL_BYTES
    if (
        target >> OWNER_SHIFT != bridge.pending_end >> OWNER_SHIFT
        or (not extends and (_REORDERS_STORES or _bounces(bridge, target)))
        or bridge.vector_count == MAX_VECTORS
        or bridge.pending_bytes + nbytes > STAGE_BYTES
    ):
        finish_writes(bridge)
    if 0 <= target - bridge.window_from <= WINDOW_BYTES - nbytes:
        copy(bridge.window + (target - bridge.window_from), source, nbytes)
    else:
        bridge.window_from = 0  # any other address may map the same memory
    if nbytes <= SMALL_BYTES:
        kept = bridge.smalls + bridge.vector_count * SMALL_BYTES
        copy(kept, source, nbytes)
        source = kept
    _add_piece(bridge, source, target, nbytes, extends)
    return 0


def _read(address: Address[Bridge], source: int, nbytes: int, left: int) -> int:
    bridge = bridge_at(address, 0)
    offset = source % WINDOW_BYTES
    if left == FOR_ATOMIC and offset + nbytes <= WINDOW_BYTES and not _bounces(bridge, source):
        if bridge.window_from != source - offset:
            bridge.window_from = source - offset
            _fetch(bridge, bridge.window, bridge.window_from, WINDOW_BYTES)
        return int(bridge.window + offset)
    if source != bridge.staged_from or nbytes > bridge.staged_bytes:
        bridge.staged_at = bridge.stage
        bridge.staged_bytes = min(nbytes + max(left, 0), _AHEAD_BYTES)
        _fetch(bridge, bridge.stage, source, bridge.staged_bytes)
    bridge.staged_from = source + nbytes
    bridge.staged_at += nbytes
    bridge.staged_bytes -= nbytes
    return int(bridge.staged_at - nbytes)


def _finish(address: Address[Bridge], _first: int, _second: int, _third: int) -> int:
    finish_writes(bridge_at(address, 0))
    return 0


FINISH_WRITES = exported(_finish)
READ = exported(_read)
WRITE = exported(_write)
