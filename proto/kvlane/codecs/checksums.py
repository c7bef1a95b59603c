"""CRC-32C and SHA-256. A CRC has its lowest byte first, as in RFC 3720, B.4."""

from __future__ import annotations

import ctypes
import functools
import hashlib
from collections.abc import Callable
from ctypes import c_size_t, c_uint32, c_void_p

import google_crc32c

from kvlane.codecs.buffers import Bytes, address_of, put, room
from kvlane.codecs.steps import Step
from kvlane.errors import CodecError
from kvlane.kernels.native.symbols import address_in

DIGEST_BYTES = {"crc32c": 4, "sha256": 32}
_LONG_BYTES = 64 << 10
"""A shorter CRC takes less time than handing the GIL over."""


def bound(step: Step, nbytes: int) -> int:
    """Return the output's length."""
    digest_bytes = DIGEST_BYTES[step.algorithm]
    if step.undo:
        return max(nbytes - digest_bytes, 0)
    return digest_bytes if step.digest_only else nbytes + digest_bytes


def apply(step: Step, source: Bytes, out: Bytes) -> int:
    """Write the data and its digest, or only the digest."""
    if step.digest_only:
        digest = _digest(step, source)
        room(out, len(digest)).data[:] = digest
        return len(digest)
    whole = room(out, bound(step, len(source)))
    whole.data[put(whole, source.data) :] = _digest(step, source)
    return len(whole)


def undo(step: Step, source: Bytes, out: Bytes) -> int:
    """Verify the digest at the end, and write the data without it."""
    data = source[: bound(step, len(source))]
    if _digest(step, data) != source[len(data) :].tobytes():
        raise CodecError(f"the {step.algorithm} checksum does not match; discard the data")
    return put(out, data.data)


def _digest(step: Step, data: Bytes) -> bytes:
    if step.algorithm == "sha256":
        return hashlib.sha256(data.data).digest()
    extend = _crc32c_extend() if len(data) >= _LONG_BYTES else None
    value = extend(0, address_of(data), len(data)) if extend else google_crc32c.value(data)
    return int(value).to_bytes(4, "little")


@functools.cache
def _crc32c_extend() -> Callable[[int, int, int], int] | None:
    """Find the wheel's C function, because its Python function holds the GIL."""
    address = address_in("google_crc32c._crc32c", "crc32c_extend")
    return ctypes.CFUNCTYPE(c_uint32, c_uint32, c_void_p, c_size_t)(address) if address else None
