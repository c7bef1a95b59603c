"""TLS 1.3 with a pre-shared key, by OpenSSL, whose functions kernels call by address.

The key comes over the control plane, which has checked both certificates. Python's ``ssl`` would
take the GIL for each record.
"""

from __future__ import annotations

import ctypes
import functools
from contextlib import suppress
from ctypes import c_char_p, c_int, c_long, c_size_t, c_uint, c_void_p
from importlib import import_module
from typing import Any

from kvlane.errors import VerbsError
from kvlane.limits import MAX_TCP_FRAME_BYTES
from kvlane.transport.tcp.records import TLS_FUNCTIONS

_SYSTEM_LIBRARIES = ("libssl.so.3", "libssl.so.1.1")
_BUFFER_BYTES = MAX_TCP_FRAME_BYTES + (16 << 10)
_CIPHER_SUITE = b"TLS_AES_128_GCM_SHA256"
_IDENTITY = b"kvlane\0"
_TLS_1_3 = 0x0304
_SET_MODE = 33
_SET_MIN_PROTO_VERSION = 123
_ENABLE_PARTIAL_WRITE = 1
_ACCEPT_MOVING_WRITE_BUFFER = 2
"""``Window.move`` may change a payload's address between two attempts to write it."""
_VERIFY_PEER = 1

_CLIENT_CALLBACK = ctypes.CFUNCTYPE(c_uint, c_void_p, c_void_p, c_void_p, c_uint, c_void_p, c_uint)
_SERVER_CALLBACK = ctypes.CFUNCTYPE(c_uint, c_void_p, c_void_p, c_void_p, c_uint)
_SIGNATURES: dict[str, tuple[Any, ...]] = {
    "TLS_method": (c_void_p,),
    "SSL_CTX_new": (c_void_p, c_void_p),
    "SSL_CTX_ctrl": (c_long, c_void_p, c_int, c_long, c_void_p),
    "SSL_CTX_set_ciphersuites": (c_int, c_void_p, c_char_p),
    "SSL_CTX_set_num_tickets": (c_int, c_void_p, c_size_t),
    "SSL_CTX_set_psk_client_callback": (None, c_void_p, _CLIENT_CALLBACK),
    "SSL_CTX_set_psk_server_callback": (None, c_void_p, _SERVER_CALLBACK),
    "SSL_new": (c_void_p, c_void_p),
    "SSL_set_verify": (None, c_void_p, c_int, c_void_p),
    "SSL_set_connect_state": (None, c_void_p),
    "SSL_set_accept_state": (None, c_void_p),
    "SSL_set_bio": (None, c_void_p, c_void_p, c_void_p),
    "SSL_free": (None, c_void_p),
    "BIO_new_bio_pair": (c_int, c_void_p, c_size_t, c_void_p, c_size_t),
    "BIO_free": (c_int, c_void_p),
}
"""The result and the arguments of each function that Python calls."""

_keys: dict[int, bytes] = {}
"""The key of each open connection, by the address of its SSL."""


def _copy_key(connection: int, _identity: int, key: int, room_bytes: int) -> int:
    secret = _keys.get(connection, b"")[:room_bytes]
    ctypes.memmove(key, secret, len(secret))
    return len(secret)


def _offer_key(connection: int, _hint: int, identity: int, _room: int, key: int, room: int) -> int:
    ctypes.memmove(identity, _IDENTITY, len(_IDENTITY))
    return _copy_key(connection, identity, key, room)


_ON_CLIENT = _CLIENT_CALLBACK(_offer_key)
_ON_SERVER = _SERVER_CALLBACK(_copy_key)


def _load() -> ctypes.CDLL:
    """Return the library that Python links, or else the system's: some builds hide their own."""
    for name in ("", *_SYSTEM_LIBRARIES):
        with suppress(ImportError, OSError, AttributeError):
            library = ctypes.CDLL(name or import_module("_ssl").__file__)
            for symbol, (result, *arguments) in _SIGNATURES.items():
                getattr(library, symbol).restype = result
                getattr(library, symbol).argtypes = arguments
            return library
    raise VerbsError("TLS on the data path needs OpenSSL 1.1.1 or newer; install libssl3")


@functools.cache
def _context() -> tuple[ctypes.CDLL, int]:
    library = _load()
    context = library.SSL_CTX_new(library.TLS_method())
    if not (
        context
        and library.SSL_CTX_ctrl(context, _SET_MIN_PROTO_VERSION, _TLS_1_3, None)
        and library.SSL_CTX_set_ciphersuites(context, _CIPHER_SUITE)
    ):
        raise VerbsError("OpenSSL refuses TLS 1.3 with AES-128-GCM; allow it in openssl.cnf")
    library.SSL_CTX_ctrl(
        context, _SET_MODE, _ENABLE_PARTIAL_WRITE | _ACCEPT_MOVING_WRITE_BUFFER, None
    )
    library.SSL_CTX_set_num_tickets(context, 0)
    library.SSL_CTX_set_psk_client_callback(context, _ON_CLIENT)
    library.SSL_CTX_set_psk_server_callback(context, _ON_SERVER)
    return library, context


def function_addresses() -> dict[str, int]:
    """Return the functions that kernels call, or raise ``VerbsError``."""
    library, _ = _context()
    return {name: ctypes.cast(library[name], c_void_p).value or 0 for name in TLS_FUNCTIONS}


class TlsConnection:
    """One end, before its handshake. It has no socket, only a buffer for each direction."""

    def __init__(self, key: bytes, *, is_client: bool) -> None:
        library, context = _context()
        inner = c_void_p()
        outer = c_void_p()
        ends = ctypes.byref(inner), _BUFFER_BYTES, ctypes.byref(outer), _BUFFER_BYTES
        self.address: int = library.SSL_new(context)
        if not self.address or not library.BIO_new_bio_pair(*ends):
            library.SSL_free(self.address)
            raise VerbsError("OpenSSL has no memory for a connection; free some, and try again")
        self.ciphertext = outer.value or 0
        library.SSL_set_bio(self.address, inner, inner)
        _keys[self.address] = key
        if is_client:
            # No authority is trusted, so a server cannot show a certificate in place of the key.
            library.SSL_set_verify(self.address, _VERIFY_PEER, None)
            library.SSL_set_connect_state(self.address)
        else:
            library.SSL_set_accept_state(self.address)

    def close(self) -> None:
        """Free the connection, once no kernel knows it."""
        library, _ = _context()
        del _keys[self.address]
        library.SSL_free(self.address)
        library.BIO_free(self.ciphertext)
