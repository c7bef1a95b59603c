"""AES and CRC-32C for kernels, as functions of ``kvlane.kernels.native.calls``.

Where a library's symbol cannot be found, Python stands in for it, and the log says so.
"""

from __future__ import annotations

import ctypes
import functools
import logging

import google_crc32c
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from kvlane.kernels.native.calls import PROTOTYPE, Callbacks
from kvlane.kernels.native.records import Address, Function
from kvlane.kernels.native.symbols import LIBCRYPTO, address_in

_AES_BYTES = 16
_stand_ins = Callbacks()
_log = logging.getLogger(__name__)


def _address(module: str, name: str, stand_in: Function) -> Address[Function]:
    if address := address_in(module, name):
        return Address(address)
    _log.warning("%s has no %s, so NVMe is slow; `kvlane doctor` names the remedy", module, name)
    return _stand_ins.add(stand_in)


def _encrypt(source: int, target: int, schedule: int, _unused: int) -> int:
    cipher = Cipher(algorithms.AES(ctypes.string_at(schedule, _AES_BYTES)), modes.ECB())
    block = cipher.encryptor().update(ctypes.string_at(source, _AES_BYTES))
    ctypes.memmove(target, block, _AES_BYTES)
    return 0


def _extend(seed: int, address: int, nbytes: int, _unused: int) -> int:
    return int(google_crc32c.extend(seed, ctypes.string_at(address, nbytes)))


@functools.cache
def aes_address() -> Address[Function]:
    """Return the function (source, target, schedule), which encrypts one block."""
    return _address(LIBCRYPTO, "AES_encrypt", _encrypt)


def write_schedule(key: bytes, schedule: int) -> None:
    """Prepare an AES-128 key for that function."""
    ctypes.memmove(schedule, key, _AES_BYTES)  # all that the stand-in needs
    if expand := address_in(LIBCRYPTO, "AES_set_encrypt_key"):
        secret = ctypes.create_string_buffer(key)
        PROTOTYPE(expand)(ctypes.addressof(secret), 8 * _AES_BYTES, schedule, 0)


@functools.cache
def crc32c_address() -> Address[Function]:
    """Return the function (seed, address, length), whose low 32 bits are the CRC-32C."""
    return _address("google_crc32c._crc32c", "crc32c_extend", _extend)
