"""DMA buffers. A file in memory stands for the memory of a graphics device."""

from __future__ import annotations

import errno
import fcntl
import mmap
import os

from emulator.pyverbs.base import Dependents, Parent, explained
from emulator.pyverbs.mem_alloc import SharedBuffer
from kvlane.base.system.descriptors import memfd_create

_CLOSED = -1
_MAX_BYTES = 1 << 47


class DmaBuf(Parent):
    """A DMA buffer of whole pages, on any ``gpu``. ``drm_fd`` maps it from ``map_offset`` on."""

    fd = drm_fd = _CLOSED
    handle = map_offset = 0

    def __init__(self, size: int, gpu: int = 0, gtt: int = 0) -> None:  # noqa: ARG002 -- pyverbs'
        self._dependents = Dependents("mr")
        self.size = size = int(size)
        with explained(f"Failed to allocate dmabuf of size {size} on gpu {gpu}"):
            if not 0 < size <= _MAX_BYTES:
                raise OSError(errno.EINVAL, f"the size is out of range; use 1 to {_MAX_BYTES}")
            self.fd = self.drm_fd = memfd_create("dma-buf")
            os.ftruncate(self.fd, size + -size % mmap.PAGESIZE)

    def close(self) -> None:
        """Close the regions in this buffer, then its descriptor."""
        if self.fd != _CLOSED:
            self._dependents.close()
            os.close(self.fd)
            self.fd = self.drm_fd = _CLOSED


def is_writable(fd: int) -> bool:
    """Whether a descriptor is open for reading and writing; ``OSError`` if it is not open."""
    if fd < 0:
        raise OSError(errno.EBADF, f"{fd} is no descriptor; pass an open one")
    return fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDWR


def mapped_range(fd: int, offset: int, length: int) -> SharedBuffer:
    """Map a range of a descriptor, or raise ``OSError``."""
    size_bytes = os.fstat(fd).st_size
    if not 0 <= offset < offset + length <= size_bytes:
        raise OSError(
            errno.EINVAL,
            f"{length} bytes at offset {offset} are no part of the descriptor's {size_bytes}; "
            "pass a range inside a dma-buf or a memfd",
        )
    try:
        return SharedBuffer(fd, offset, length, is_writable=is_writable(fd))
    except MemoryError as error:
        raise OSError(errno.EINVAL, "the descriptor cannot be mapped; pass a memfd") from error
