"""CRC-32 without the GIL. ``deflate.crc32`` holds it, which puts the other threads to sleep."""

from __future__ import annotations

import zlib
from ctypes import CFUNCTYPE, addressof, c_char, c_size_t, c_uint32, c_void_p

from kvlane.kernels.native.rawmem import CRC32_ADDRESS

_LEAST_BYTES = 4096
"""Fewer bytes take less time than handing the GIL over."""
_PROTOTYPE = CFUNCTYPE(c_uint32, c_uint32, c_void_p, c_size_t)
_libdeflate_crc32 = _PROTOTYPE(CRC32_ADDRESS)


def crc32_of(data: memoryview) -> int:
    """Return the CRC-32 of contiguous bytes."""
    if data.readonly or data.nbytes < _LEAST_BYTES:
        return zlib.crc32(data)
    return int(_libdeflate_crc32(0, addressof(c_char.from_buffer(data)), data.nbytes))
