"""AES-128-GCM for PSP packets, as functions that kernels call by address.

The ``cryptography`` wheel exports no C functions. The system's libgcrypt comes first, because it
needs a third less time for a packet than OpenSSL 3.0. Next comes libcrypto.
A known packet tests either before its use.
"""

from __future__ import annotations

import ctypes
import functools
import logging
import weakref
from collections.abc import Callable
from typing import Any, Protocol

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from emulator.link import _psp_kernels as kernels
from emulator.link._psp_kernels import CLEAR_BYTES, ICV_BYTES, INNER_UDP_AT, SPI_AT
from kvlane.errors import VerbsError
from kvlane.kernels.native.calls import PROTOTYPE, Callbacks
from kvlane.kernels.native.records import Address, Function
from kvlane.kernels.native.symbols import LIBCRYPTO, library_of
from kvlane.transport.verbs.records import RecordArray, new_records

_log = logging.getLogger(__name__)
_GCRY_AES128, _GCRY_MODE_GCM = 7, 9


class PacketKey(Protocol):
    """A key that either seals or opens. Its addresses are valid while it lives."""

    function: Address[Function]
    """(handle, packet, source, frame bytes) -> 1 on success. The output follows the packet's clear
    bytes, and the ICV follows the encrypted bytes."""
    handle: int


KeyMaker = Callable[[bytes, bool], PacketKey]
"""(16 secret bytes, whether the key seals) -> key."""


class EvpKey:
    """A ``PacketKey`` in OpenSSL, which works without the GIL."""

    def __init__(self, library: ctypes.CDLL, secret: bytes, seals: bool) -> None:
        context = ctypes.c_void_p(library.EVP_CIPHER_CTX_new())
        # A daemon thread may still send while the interpreter exits.
        weakref.finalize(self, library.EVP_CIPHER_CTX_free, context).atexit = False
        init = library.EVP_EncryptInit if seals else library.EVP_DecryptInit
        cipher = ctypes.c_void_p(library.EVP_aes_128_gcm())
        if not context or init(context, cipher, secret, None) != 1:
            raise VerbsError("OpenSSL cannot set up AES-128-GCM; check its configuration")
        parts = (context, init, library.EVP_Cipher, library.EVP_CIPHER_CTX_ctrl)
        self._record = _record_of(kernels.EVP_KEY, *parts)
        self.function = (kernels.EVP_SEAL if seals else kernels.EVP_OPEN).address
        self.handle = int(self._record.ctypes.data)


class GcryptKey:
    """A ``PacketKey`` in libgcrypt, which works without the GIL."""

    def __init__(self, library: ctypes.CDLL, secret: bytes, seals: bool) -> None:
        context = ctypes.c_void_p()
        error = library.gcry_cipher_open(ctypes.byref(context), _GCRY_AES128, _GCRY_MODE_GCM, 0)
        weakref.finalize(self, library.gcry_cipher_close, context).atexit = False
        if error or library.gcry_cipher_setkey(context, secret, ctypes.c_size_t(len(secret))):
            raise VerbsError("libgcrypt cannot set up AES-128-GCM; check its configuration")
        own = ("encrypt", "gettag") if seals else ("decrypt", "checktag")
        steps = (library[f"gcry_cipher_{step}"] for step in ("setiv", "authenticate", *own))
        self._record = _record_of(kernels.GCRYPT_KEY, context, *steps)
        self.function, self.handle = kernels.GCRYPT.address, int(self._record.ctypes.data)


def _record_of(kind: Any, *pointers: Any) -> RecordArray:
    record = new_records(kind, 1)
    record[0] = tuple(ctypes.cast(pointer, ctypes.c_void_p).value for pointer in pointers)
    return record


class CallbackKey:
    """A ``PacketKey`` that calls Python for each packet."""

    def __init__(self, secret: bytes, seals: bool) -> None:
        self._callbacks = Callbacks()
        self.function = self._callbacks.add(functools.partial(_crypt, AESGCM(secret)))
        self.handle = int(seals)


def _crypt(cipher: AESGCM, seals: int, packet: int, source: int, nbytes: int) -> int:
    clear = ctypes.string_at(packet, CLEAR_BYTES)
    text = ctypes.string_at(source, nbytes if seals else nbytes + ICV_BYTES)
    convert = cipher.encrypt if seals else cipher.decrypt
    try:
        result = convert(clear[SPI_AT:INNER_UDP_AT], text, clear)
    except InvalidTag:
        return 0
    ctypes.memmove(packet + CLEAR_BYTES, result, len(result))
    return 1


def _convert(key: PacketKey, packet: bytes) -> bytes:
    """Seal or open a copy of a packet; return nothing if the key refuses."""
    room = ctypes.create_string_buffer(packet, len(packet))
    at, nbytes = ctypes.addressof(room), len(packet) - kernels.OVERHEAD_BYTES
    done = PROTOTYPE(key.function)(key.handle, at, at + CLEAR_BYTES, nbytes)
    return room.raw if done == 1 else b""


def is_sound(make_key: KeyMaker) -> bool:
    """Whether keys agree with ``cryptography`` on two packets, and refuse them once altered."""
    secret = bytes(range(16))
    sealer, opener = make_key(secret, True), make_key(secret, False)
    for plain in bytes(range(250)), bytes(range(7, 67)):
        sealed = _convert(CallbackKey(secret, True), plain)
        if (
            _convert(sealer, plain) != sealed
            or _convert(opener, sealed[:-1] + bytes([sealed[-1] ^ 1]))
            or _convert(opener, sealed)[:-ICV_BYTES] != plain[:-ICV_BYTES]
        ):
            return False
    return True


def _evp_maker(module: str) -> KeyMaker | None:
    """Use the libcrypto that a module links, if it works."""
    try:
        library = library_of(module)
        library.EVP_CIPHER_CTX_new.restype = library.EVP_aes_128_gcm.restype = ctypes.c_void_p
        make_key = functools.partial(EvpKey, library)
        return make_key if is_sound(make_key) else None
    except (ImportError, OSError, AttributeError, VerbsError):
        return None


def _gcrypt_maker() -> KeyMaker | None:
    """Use libgcrypt from 1.10 on, which has the wide AES instructions, if it works."""
    try:
        library = ctypes.CDLL("libgcrypt.so.20")
        library.gcry_check_version.restype = ctypes.c_char_p
        make_key = functools.partial(GcryptKey, library)
        return make_key if library.gcry_check_version(b"1.10.0") and is_sound(make_key) else None
    except (OSError, AttributeError, VerbsError):
        return None


@functools.cache
def fastest_key_maker() -> KeyMaker:
    """Return the keys of a C library if there is one, else the slower callbacks."""
    found = _gcrypt_maker() or _evp_maker(LIBCRYPTO)
    if found is None:
        _log.warning(
            "there is no usable libcrypto, so PSP calls Python for each packet; "
            "for full speed, install libgcrypt 1.10 or newer"
        )
    return found or CallbackKey
