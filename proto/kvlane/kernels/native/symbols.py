"""The C functions that Python's extension modules contain or link, and those of libcrypto."""

from __future__ import annotations

import ctypes
from contextlib import suppress
from importlib import import_module

LIBCRYPTO = "libcrypto"
"""Stands for a module: OpenSSL's library, wherever it is found."""
LIBCRYPTO_REMEDY = "install OpenSSL's library: `apt install libssl3`, or `dnf install openssl-libs`"
_LINKING_LIBCRYPTO = ("_hashlib", "_ssl")
_SYSTEM_LIBCRYPTOS = ("libcrypto.so.3", "libcrypto.so.1.1")


def library_of(module: str) -> ctypes.CDLL:
    """Open a module's file, or raise ``ImportError`` or ``OSError``. A built-in module has none."""
    if module == LIBCRYPTO:
        return _libcrypto()
    return ctypes.CDLL(getattr(import_module(module), "__file__", None))


def _libcrypto() -> ctypes.CDLL:
    """Prefer the library that Python links. uv's Python hides its own, so the system's is next."""
    for module in _LINKING_LIBCRYPTO:
        if address_in(module, "EVP_aes_128_gcm"):
            return library_of(module)
    for soname in _SYSTEM_LIBCRYPTOS:
        with suppress(OSError):
            return ctypes.CDLL(soname)
    raise OSError("neither this Python nor the system has a libcrypto")


def address_in(module: str, name: str) -> int:
    """Return a function's address, or 0 if it is hidden."""
    try:
        return ctypes.cast(library_of(module)[name], ctypes.c_void_p).value or 0
    except (ImportError, OSError, AttributeError):
        return 0
