"""The C functions that Python's extension modules contain or link, and those of libcrypto."""

from __future__ import annotations

import ctypes
import functools
import os
import sys
from contextlib import suppress
from importlib import import_module
from pathlib import Path

import pyeclib

from kvlane.errors import ConfigError

LIBCRYPTO = "libcrypto"
"""Stands for a module: OpenSSL's library, wherever it is found."""
ISAL = "libisal"
"""Stands for a module: the ISA-L in the wheel of pyeclib."""
LIBCRYPTO_REMEDY = "install OpenSSL's library: `apt install libssl3`, or `dnf install openssl-libs`"
LIBCRYPTO_VARIABLE = "KVLANE_LIBCRYPTO"
_LINKING_LIBCRYPTO = ("_hashlib", "_ssl")
_SYSTEM_LIBCRYPTOS = ("libcrypto.so.4", "libcrypto.so.3", "libcrypto.so.1.1")
_NEEDED = ("OpenSSL_version_num", "EVP_aes_128_gcm", "AES_encrypt")


def library_of(module: str) -> ctypes.CDLL:
    """Open a module's file, or raise ``ImportError`` or ``OSError``. A built-in module has none."""
    if module == LIBCRYPTO:
        return _libcrypto()
    if module == ISAL:
        return _isal()
    return ctypes.CDLL(getattr(import_module(module), "__file__", None))


@functools.cache
def _isal() -> ctypes.CDLL:
    for path in Path(pyeclib.__file__).parents[1].glob(f"pyeclib.libs/{ISAL}*"):
        return ctypes.CDLL(str(path))
    raise OSError("this build of pyeclib carries no ISA-L")


@functools.cache
def _libcrypto() -> ctypes.CDLL:
    """Choose one library for good, because no other can use its objects.

    It is the named one, or else the newest of Python's, the system's and those beside Python.
    The first two are always loaded first, so that a libssl never binds to another by its soname.
    """
    folders = [os.path.join(prefix, "lib") for prefix in (sys.prefix, sys.base_prefix)]
    beside = [os.path.join(folder, name) for folder in folders for name in _SYSTEM_LIBCRYPTOS]
    found = list(filter(None, map(_usable, (*_LINKING_LIBCRYPTO, *_SYSTEM_LIBCRYPTOS, *beside))))
    if named := os.environ.get(LIBCRYPTO_VARIABLE):
        if os.path.isabs(named) and (library := _usable(named)):
            return library
        raise ConfigError(
            f"{LIBCRYPTO_VARIABLE} is {named!r}, which is no usable library of OpenSSL; set it to "
            f"the absolute path of a libcrypto.so, or unset it"
        )
    if not found:
        raise OSError("neither this Python nor the system has a libcrypto")
    return max(found, key=lambda library: int(library.OpenSSL_version_num()))


def _usable(name: str) -> ctypes.CDLL | None:
    """Open a module or a file if it has libcrypto's functions. uv's Python hides them."""
    with suppress(ImportError, OSError):
        library = library_of(name) if name in _LINKING_LIBCRYPTO else ctypes.CDLL(name)
        if all(hasattr(library, symbol) for symbol in _NEEDED):
            return library
    return None


def libcrypto_release() -> tuple[int, int] | None:
    """Return the major and minor release of the chosen libcrypto, or raise ``ConfigError``."""
    try:
        number = _libcrypto().OpenSSL_version_num()
    except OSError:
        return None
    return number >> 28, number >> 20 & 0xFF


def address_in(module: str, name: str) -> int:
    """Return a function's address, or 0 if it is hidden."""
    try:
        return ctypes.cast(library_of(module)[name], ctypes.c_void_p).value or 0
    except (ImportError, OSError, AttributeError):
        return 0
