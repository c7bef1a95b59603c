"""Copies of unshared memory by system calls, which return an error where ``memmove`` crashes."""

from __future__ import annotations

import errno

import numpy as np
from numba import types

from kvlane.kernels.jit import check, external, kernel
from kvlane.kernels.native.atomics import store_release
from kvlane.kernels.native.rawmem import array_accessor, copy
from kvlane.kernels.native.records import Address
from kvlane.transport.shm._completion_kernels import GONE
from kvlane.transport.shm.layout import Context, Peer
from kvlane.transport.verbs.enums import WcStatus

UNREACHABLE = -1
"""Returned in place of a ``WcStatus``: Linux forbids access, so the owner must copy."""

_NOT_PERMITTED = (errno.EPERM, errno.EACCES, errno.ENOSYS)
_POLLIN = 1
_MADV_POPULATE_READ, _MADV_POPULATE_WRITE = 22, 23

_VM_ARGUMENTS = (types.int64,) * 6
_process_vm_readv = external("process_vm_readv", types.int64(*_VM_ARGUMENTS))
_process_vm_writev = external("process_vm_writev", types.int64(*_VM_ARGUMENTS))
_madvise = external("madvise", types.int32(types.int64, types.int64, types.int32))
_getpagesize = external("getpagesize", types.int32())
_poll = external("poll", types.int32(types.int64, types.uint64, types.int32))
_errno_location = external("__errno_location", types.int64())
_ints_at = array_accessor(np.dtype(np.int32))


@kernel
def move(
    context: Context, peer: Peer, remote: int, local: Address[bytes], at: tuple[int, int, bool]
) -> int:
    """Copy as ``_access_kernels.move`` does; check first that the PID's process still lives."""
    if _is_dead(context, peer.pidfd):
        return GONE
    done = 0
    while done < at[1]:
        vectors = _describe(context, local + done, remote + done, at[1] - done)
        if at[2]:
            count = _process_vm_writev(peer.pid, vectors, 1, vectors + 16, 1, 0)
        else:
            count = _process_vm_readv(peer.pid, vectors, 1, vectors + 16, 1, 0)
        if count <= 0:
            error = int(_ints_at(Address(_errno_location()), 1)[0]) if count < 0 else errno.EFAULT
            return _status_of(context, peer, error, (local, at[1], at[2]))
        done += count
    check(done == at[1])
    return WcStatus.SUCCESS.value


@kernel
def _describe(context: Context, local: Address[bytes], remote: int, nbytes: int) -> Address[int]:
    """Write the local and the remote ``struct iovec``; return their address."""
    check(nbytes > 0)
    vectors = context.scratch
    store_release(vectors, local)
    store_release(vectors + 8, nbytes)
    store_release(vectors + 16, remote)
    store_release(vectors + 24, nbytes)
    return vectors


@kernel
def _status_of(
    context: Context, peer: Peer, error: int, local: tuple[Address[bytes], int, bool]
) -> int:
    """Translate an errno to a status. ``local`` is (address, length, is the source)."""
    if error == errno.ESRCH:
        return GONE
    if error in _NOT_PERMITTED:
        peer.why_not_reached = error
        return UNREACHABLE
    if error != errno.EFAULT:
        return WcStatus.REM_OP_ERR.value
    advice = _MADV_POPULATE_READ if local[2] else _MADV_POPULATE_WRITE
    can_tell = _is_there(context.board, 1, _MADV_POPULATE_READ)  # since Linux 5.14
    if can_tell and not _is_there(local[0], local[1], advice):
        return WcStatus.LOC_PROT_ERR.value
    return WcStatus.REM_ACCESS_ERR.value


@kernel
def _is_there(addr: Address[bytes], nbytes: int, advice: int) -> bool:
    """Whether memory can be read, or written, without a fault."""
    first = addr & -int(_getpagesize())
    return bool(_madvise(first, addr + nbytes - first, np.int32(advice)) == 0)


@kernel
def _is_dead(context: Context, pidfd: int) -> bool:
    descriptor = context.scratch + 40
    store_release(descriptor, (pidfd & 0xFFFFFFFF) | (_POLLIN << 32))
    return bool(_poll(descriptor, np.uint64(1), np.int32(0)) > 0)


@kernel
def fetch_own(
    context: Context, source: Address[bytes], target: Address[bytes], nbytes: int
) -> bool:
    """Copy from this process's registered memory; return False if it is inaccessible."""
    if nbytes == 0 or not context.reaches_itself:
        copy(target, source, nbytes)
        return True
    vectors = _describe(context, target, source, nbytes)
    return bool(_process_vm_readv(context.pid, vectors, 1, vectors + 16, 1, 0) == nbytes)


@kernel
def store_own(
    context: Context, source: Address[bytes], target: Address[bytes], nbytes: int
) -> bool:
    """Copy to this process's registered memory; return False if it is inaccessible."""
    if nbytes == 0 or not context.reaches_itself:
        copy(target, source, nbytes)
        return True
    vectors = _describe(context, source, target, nbytes)
    return bool(_process_vm_writev(context.pid, vectors, 1, vectors + 16, 1, 0) == nbytes)
