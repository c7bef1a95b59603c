"""AES and CRC-32C for kernels, as functions of ``kvlane.native.calls``.

Where a library's symbol cannot be found, Python stands in for it, and the log says so.
"""

from __future__ import annotations

import ctypes
import functools
import logging
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from typing import Any

import google_crc32c
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from kvlane.native.calls import Callbacks

_AES_BYTES = 16
_stand_ins = Callbacks()
_log = logging.getLogger(__name__)


def _symbol(module: str, name: str) -> Any:
    """Return a C function that a module links, or None. A built-in module has no file."""
    with suppress(ImportError, OSError, AttributeError):
        return getattr(ctypes.CDLL(getattr(import_module(module), "__file__", None)), name)
    return None


def _address(function: Any, name: str, stand_in: Callable[[int, int, int, int], int]) -> int:
    if function is None:
        _log.warning("this Python exposes no %s, so NVMe is slow; use Debian's or conda's", name)
        return _stand_ins.add(stand_in)
    return ctypes.cast(function, ctypes.c_void_p).value or 0


def _encrypt(source: int, target: int, schedule: int, _unused: int) -> int:
    cipher = Cipher(algorithms.AES(ctypes.string_at(schedule, _AES_BYTES)), modes.ECB())
    block = cipher.encryptor().update(ctypes.string_at(source, _AES_BYTES))
    ctypes.memmove(target, block, _AES_BYTES)
    return 0


def _extend(seed: int, address: int, nbytes: int, _unused: int) -> int:
    return int(google_crc32c.extend(seed, ctypes.string_at(address, nbytes)))


@functools.cache
def aes_address() -> int:
    """Return the function (source, target, schedule), which encrypts one block."""
    return _address(_symbol("_hashlib", "AES_encrypt"), "libcrypto", _encrypt)


def write_schedule(key: bytes, schedule: int) -> None:
    """Prepare an AES-128 key for that function."""
    if (expand := _symbol("_hashlib", "AES_set_encrypt_key")) is None:
        ctypes.memmove(schedule, key, _AES_BYTES)
    else:
        expand(key, 8 * _AES_BYTES, ctypes.c_void_p(schedule))


@functools.cache
def crc32c_address() -> int:
    """Return the function (seed, address, length), whose low 32 bits are the CRC-32C."""
    return _address(_symbol("google_crc32c._crc32c", "crc32c_extend"), "libcrc32c", _extend)
