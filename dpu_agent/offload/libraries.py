"""Finds the C functions that cipher threads call, in the modules that Python's steps use.

The ``cryptography`` wheel exports none, so AES-GCM is that of libcrypto.
"""

from __future__ import annotations

import ctypes
import errno
import functools
import logging
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import dataclass, field

from dpu_agent.segments.reads.aio import system_calls
from kvlane.kernels.native.symbols import LIBCRYPTO, LIBCRYPTO_REMEDY, address_in

_MAKE, _FREE = ctypes.CFUNCTYPE(ctypes.c_void_p), ctypes.CFUNCTYPE(None, ctypes.c_void_p)
_log = logging.getLogger(__name__)


@dataclass(frozen=True, eq=False)
class _Library:
    """The symbols of one library, by the fields of ``THREAD`` that they fill."""

    algorithms: tuple[str, ...]
    module: str
    """The extension module that has the symbols, or links a library that does."""
    remedy: str
    functions: Mapping[str, str]
    objects: Mapping[str, tuple[str, ...]] = field(default_factory=dict)
    """The function that returns an object, and the one that frees it, if any."""

    @property
    def symbols(self) -> list[str]:
        return [
            *self.functions.values(),
            *(name for each in self.objects.values() for name in each),
        ]


_LIBRARIES = (
    _Library(
        ("aes-128-gcm", "aes-256-gcm", "sha256"),
        LIBCRYPTO,
        LIBCRYPTO_REMEDY,
        {
            "encrypt_init": "EVP_EncryptInit_ex",
            "decrypt_init": "EVP_DecryptInit_ex",
            "cipher": "EVP_Cipher",
            "control": "EVP_CIPHER_CTX_ctrl",
            "reset": "EVP_CIPHER_CTX_reset",
            "sha256": "SHA256",
            "random": "getrandom",  # of the C library
        },
        {
            "context": ("EVP_CIPHER_CTX_new", "EVP_CIPHER_CTX_free"),
            "aes_128": ("EVP_aes_128_gcm",),
            "aes_256": ("EVP_aes_256_gcm",),
        },
    ),
    _Library(
        ("zstd",),
        "zstandard._cffi",
        "install the wheel of zstandard",
        {"zstd_compress": "ZSTD_compressCCtx", "zstd_decompress": "ZSTD_decompressDCtx"},
        {
            "zstd_compressor": ("ZSTD_createCCtx", "ZSTD_freeCCtx"),
            "zstd_decompressor": ("ZSTD_createDCtx", "ZSTD_freeDCtx"),
        },
    ),
    _Library(
        ("lz4",),
        "lz4.frame._frame",
        "install the wheel of lz4",
        {
            "lz4_compress": "LZ4F_compressFrame",
            "lz4_decompress": "LZ4F_decompress",
            "lz4_new_decompressor": "LZ4F_createDecompressionContext",
            "lz4_free_decompressor": "LZ4F_freeDecompressionContext",
        },
    ),
    _Library(
        ("deflate",),
        "deflate._deflate",
        "install the wheel of deflate",
        {
            "gzip_compress": "libdeflate_gzip_compress",
            "gzip_decompress": "libdeflate_gzip_decompress_ex",
            "gzip_new_compressor": "libdeflate_alloc_compressor",
            "gzip_free_compressor": "libdeflate_free_compressor",
        },
        {"gzip_decompressor": ("libdeflate_alloc_decompressor", "libdeflate_free_decompressor")},
    ),
    _Library(
        ("crc32c",),
        "google_crc32c._crc32c",
        "install the wheel of google-crc32c",
        {"crc32c": "crc32c_extend"},
    ),
)


@functools.cache
def _addresses_in(library: _Library) -> dict[str, int]:
    """Return the address of each symbol, or of none."""
    found = {name: address_in(library.module, name) for name in library.symbols}
    if all(found.values()):
        return found
    cause = f"{library.module} has no {next(name for name in found if not found[name])}"
    _log.warning(
        "cipher threads cannot run %s (%s), so Python does, which is slow with small blocks; %s",
        *(", ".join(library.algorithms), cause, library.remedy),
    )
    return {}


def slow_algorithms() -> dict[str, str]:
    """Return the remedy for each algorithm that Python has to run."""
    lacking = (
        each for each in _LIBRARIES if not all(address_in(each.module, n) for n in each.symbols)
    )
    return {name: library.remedy for library in lacking for name in library.algorithms}


class Libraries:
    """The libraries whose functions are found. The log names each other one once."""

    def __init__(self) -> None:
        self._usable = [library for library in _LIBRARIES if _addresses_in(library)]
        self.found = [name for library in self._usable for name in library.algorithms]
        """The algorithms that they run."""

    def fields_of_thread(self, resources: ExitStack) -> dict[str, int]:
        """Return the functions and new contexts, which ``resources`` frees; may raise OSError."""
        fields = {"statx": system_calls().statx}
        for library in self._usable:
            fields |= _fields_of(library, resources)
        return fields


def aes_fields(resources: ExitStack) -> dict[str, int]:
    """Do as ``fields_of_thread`` for AES-GCM alone; ``OSError`` also if its library is missing."""
    library = next(each for each in _LIBRARIES if "aes-256-gcm" in each.algorithms)
    if not _addresses_in(library):
        raise OSError(errno.ENOSYS, f"there is no libcrypto; {library.remedy}")
    return _fields_of(library, resources)


def _fields_of(library: _Library, resources: ExitStack) -> dict[str, int]:
    addresses = _addresses_in(library)
    fields = {name: addresses[symbol] for name, symbol in library.functions.items()}
    for name, (make, *frees) in library.objects.items():
        fields[name] = _MAKE(addresses[make])()
        if not fields[name]:
            raise OSError(errno.ENOMEM, f"{make} has found no memory")
        for free in frees:
            resources.callback(_FREE(addresses[free]), fields[name])
    return fields
