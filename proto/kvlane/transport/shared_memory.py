"""Memory that processes share: sealed memfds, and mappings of them.

A peer's file is mapped only when it is sealed against shrinking, so that no later truncation
by the peer can kill this process (SIGBUS); its size is taken once, from the file.
"""

from __future__ import annotations

import copy
import ctypes
import errno
import fcntl
import mmap
import os
from ctypes import c_int, c_long, c_size_t, c_void_p
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.base.system import descriptors
from kvlane.base.system.anonymous_pages import HUGE_PAGE_BYTES, advise_huge_pages
from kvlane.errors import CapacityError, ProtocolError, VerbsError
from kvlane.kernels.native._sleep_kernels import add_to_word
from kvlane.kernels.native.records import Address

_STATUS_BLOCK_BYTES = 512
"""The unit of ``st_blocks`` in stat(2)."""
_SEALS = descriptors.F_SEAL_SHRINK | descriptors.F_SEAL_GROW
_MAP_FIXED = 0x10  # mmap has no name for it
_MAP_NORESERVE = 0x4000
_READ_WRITE = mmap.PROT_READ | mmap.PROT_WRITE
_MADV_POPULATE_WRITE = 23
_POPULATE_UP_TO_BYTES = 1 << 30
"""Larger mappings are paged in on demand: populating would take seconds and may waste memory."""
_IN_HUGE_PAGES = descriptors.MFD_HUGETLB | descriptors.MFD_HUGE_2MB
NO_DESCRIPTORS = (errno.EMFILE, errno.ENFILE)
_NAME = "kvlane-memory"

_libc = ctypes.CDLL(None, use_errno=True)
_libc.mmap.restype = c_void_p
_libc.mmap.argtypes = [c_void_p, c_size_t, c_int, c_int, c_int, c_long]
_libc.munmap.argtypes = [c_void_p, c_size_t]
_libc.madvise.argtypes = [c_void_p, c_size_t, c_int]
_FAILED = c_void_p(-1).value


class Mapping:
    """A shared mapping of a file. A large one is aligned so that it can use huge pages."""

    def __init__(self, fd: int, nbytes: int, *, writable: bool = True) -> None:
        protection = mmap.PROT_READ | (mmap.PROT_WRITE if writable else 0)
        is_large = nbytes >= HUGE_PAGE_BYTES
        wish = _free_huge_pages(nbytes) if is_large else 0
        self.address = _mmap(wish, nbytes, protection, mmap.MAP_SHARED, fd)
        self.nbytes = nbytes
        self.is_private = False
        if is_large:
            advise_huge_pages(self.address, nbytes)

    def populate(self) -> bool:
        """Fault in all pages so that no transfer waits; return False if memory is short."""
        return self.nbytes > _POPULATE_UP_TO_BYTES or populate(self.address, self.nbytes)

    def words(self) -> NDArray[np.int64]:
        """Return the mapping as 64-bit integers, valid until ``close``."""
        memory: Any = (ctypes.c_int64 * (self.nbytes // 8)).from_address(self.address)
        return np.frombuffer(memory, np.int64)

    def keep_to_itself(self, fd: int) -> None:
        """Make the mapping copy-on-write, or a private copy if ``fd`` is closed (negative)."""
        if not self.nbytes or self.is_private:
            return
        try:
            # Try elsewhere first: if huge pages are short, the current mapping must survive.
            _libc.munmap(_mmap(0, self.nbytes, _READ_WRITE, mmap.MAP_PRIVATE, fd), self.nbytes)
            _mmap(self.address, self.nbytes, _READ_WRITE, mmap.MAP_PRIVATE | _MAP_FIXED, fd)
        except OSError:
            copied = ctypes.string_at(self.address, self.nbytes)
            flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | _MAP_FIXED
            _mmap(self.address, self.nbytes, _READ_WRITE, flags, -1)
            ctypes.memmove(self.address, copied, self.nbytes)

    def make_private(self, fd: int) -> None:
        """Make the mapping copy-on-write in one step. Unwritten pages still show the file."""
        if self.is_private:
            return
        flags = mmap.MAP_PRIVATE | _MAP_FIXED | _MAP_NORESERVE
        _mmap(self.address, self.nbytes, _READ_WRITE, flags, fd)
        self.is_private = True

    def copy_all_pages(self) -> None:
        """Give a private mapping its own copy of each page, and lose no other thread's write."""
        if _libc.madvise(self.address, self.nbytes, _MADV_POPULATE_WRITE) != 0:  # before Linux 5.14
            for page in range(self.address, self.address + self.nbytes, mmap.PAGESIZE):
                add_to_word(Address(page), 0)

    def close(self) -> None:
        """Unmap."""
        if self.nbytes:
            _libc.munmap(self.address, self.nbytes)
            self.nbytes = 0


def populate(address: int, nbytes: int) -> bool:
    """Fault in a range; return False if memory is short, where an access would raise SIGBUS.
    Linux before 5.14 cannot do this, and pages in on demand."""
    failed = _libc.madvise(address, nbytes, _MADV_POPULATE_WRITE) != 0
    return not failed or ctypes.get_errno() == errno.EINVAL


def _whole(nbytes: int, page_bytes: int) -> int:
    return -(-nbytes // page_bytes) * page_bytes


def _mmap(wish: int, nbytes: int, protection: int, flags: int, fd: int) -> Address[bytes]:
    address = _libc.mmap(wish or None, nbytes, protection, flags, fd, 0)
    if address == _FAILED:
        raise OSError(ctypes.get_errno(), f"cannot map {nbytes} bytes")
    return Address(address)


def _free_huge_pages(nbytes: int) -> int:
    """Find a free address range aligned to a huge page. Another thread may take it first."""
    room = nbytes + HUGE_PAGE_BYTES
    start = _mmap(0, room, 0, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS, -1)
    _libc.munmap(start, room)
    return _whole(start, HUGE_PAGE_BYTES)


class SharedFile:
    """A sealed memfd of this process, mapped."""

    def __init__(
        self, name: str, nbytes: int, *, peers_only_read: bool = False, in_huge_pages: bool = False
    ) -> None:
        """Create the file or raise ``OSError``. ``nbytes`` is a multiple of the page size."""
        flags = descriptors.MFD_ALLOW_SEALING | (_IN_HUGE_PAGES if in_huge_pages else 0)
        self.fd = descriptors.memfd_create(name, flags)
        try:
            os.ftruncate(self.fd, nbytes)
            self.mapping = Mapping(self.fd, nbytes)
            seals = _SEALS | (descriptors.F_SEAL_FUTURE_WRITE if peers_only_read else 0)
            fcntl.fcntl(self.fd, descriptors.F_ADD_SEALS, seals)
        except OSError:
            mapping = getattr(self, "mapping", None)
            if mapping is not None:
                mapping.close()
            os.close(self.fd)
            raise

    def duplicate(self) -> SharedFile | None:
        """Return the same mapping with a descriptor of its own; None if there is no descriptor."""
        twin = copy.copy(self)
        try:
            twin.fd = os.dup(self.fd)
        except OSError:
            return None
        return twin

    def close(self) -> None:
        """Unmap and close the file. Peers keep their mappings."""
        self.mapping.close()
        self.close_file()

    def close_file(self) -> None:
        """Close the file and leave the memory mapped."""
        if self.fd >= 0:
            os.close(self.fd)
            self.fd = -1


def shared_memory(nbytes: int, *, may_use_pool: bool = True, is_sparse: bool = False) -> SharedFile:
    """Allocate and populate zeroed memory that peers may map, in huge pages if possible.

    With ``is_sparse``, ordinary pages are left for the caller to ``populate``.
    Raise ``VerbsError`` without memory, or ``CapacityError`` without file descriptors.
    """
    try:
        shared = _in_reserved_huge_pages(nbytes) if may_use_pool else None
        if shared is None:
            shared = SharedFile(_NAME, _whole(max(nbytes, 1), mmap.PAGESIZE))
            if not (is_sparse or shared.mapping.populate()):
                shared.close()
                raise OSError(errno.ENOMEM, os.strerror(errno.ENOMEM))
    except OSError as error:
        if error.errno in NO_DESCRIPTORS:
            raise CapacityError(
                f"cannot allocate {nbytes} bytes: each allocation holds a descriptor, and there "
                f"are none left; raise the limit (ulimit -n), or allocate fewer and larger ones"
            ) from error
        raise VerbsError(f"cannot allocate {nbytes} bytes: {error.strerror}") from error
    return shared


def _in_reserved_huge_pages(nbytes: int) -> SharedFile | None:
    """Allocate from the huge page pool (``vm.nr_hugepages``); return ``None`` if that fails."""
    if nbytes < HUGE_PAGE_BYTES:
        return None
    try:
        shared = SharedFile(_NAME, _whole(nbytes, HUGE_PAGE_BYTES), in_huge_pages=True)
    except OSError:
        return None
    if not shared.mapping.populate():  # a limited pool would otherwise fail at first access
        shared.close()
        return None
    return shared


def map_of_peer(fd: int, nbytes: int | None = None, *, writable: bool = True) -> Mapping:
    """Map a peer's file; raise ``ProtocolError`` if it is unsealed or not ``nbytes`` long."""
    try:
        seals = fcntl.fcntl(fd, descriptors.F_GET_SEALS)
        status = os.fstat(fd)
        size = status.st_size
        if seals & _SEALS != _SEALS or size == 0 or (nbytes is not None and size != nbytes):
            raise ProtocolError(f"a peer's shared memory is not sealed, or has {size} bytes")
        mapping = Mapping(fd, size, writable=writable)
        # Populate only if the peer allocated the pages; new ones would be charged to us.
        if nbytes is None and status.st_blocks * _STATUS_BLOCK_BYTES >= size:
            mapping.populate()
        return mapping
    except OSError as error:
        raise ProtocolError(f"a peer's shared memory cannot be used: {error}") from error
