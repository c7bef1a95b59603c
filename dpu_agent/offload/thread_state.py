"""The records of a cipher thread, and of the keys that it reads."""

from __future__ import annotations

from typing import Any

import numpy as np

from kvlane.kernels.native.rawmem import accessor, record_accessor
from kvlane.kernels.native.records import Address, Function, dtype_of

PATH_BYTES, SCRATCH_BYTES = 4096, 256
SECRET_BYTES = ORIGIN_BYTES = 32
"""A frame's *origin* is its data key's id and its salt, which name a working key."""


class Keyring:
    gate: Address[int]  # the lock that guards the rest
    path: Address[bytes]  # PATH_BYTES with the name of the tenant's key file
    inode: int  # of that file, when the keys were read
    modified_ns: int
    file_bytes: int
    keys: Address[Any]  # the WORKING_KEY table, which begins with one sealing key for each cipher
    key_count: int


KEYRING = dtype_of(Keyring)
WORKING_KEY = np.dtype(
    [
        ("secret", "u1", SECRET_BYTES),
        ("origin", "u1", ORIGIN_BYTES),
        ("secret_bytes", "i8"),  # 0 = there is no key
        ("nonces", "i8"),  # the last one that a sealing key has used
        ("left_bytes", "i8"),  # that it may still seal
    ]
)


class Thread:
    is_stopping: int
    ciphers: Address[Any]  # the lane's CIPHERS
    path: Address[bytes]  # PATH_BYTES
    scratch: Address[int]  # SCRATCH_BYTES
    key: Address[bytes]  # a copy of the WORKING_KEY in use
    init: Address[
        Function
    ]  # encrypt_init or decrypt_init, whichever gave the context its key; 0 = it has none
    keyed_step: Address[Any]  # the job's STEP whose key the context has, or 0
    statx: int  # number of the system call
    # The functions and objects of ``libraries``; 0 = the library is missing.
    context: int
    encrypt_init: Address[Function]
    decrypt_init: Address[Function]
    cipher: Address[Function]
    control: Address[Function]
    reset: Address[Function]
    aes_128: int
    aes_256: int
    random: Address[Function]
    sha256: Address[Function]
    crc32c: Address[Function]
    zstd_compress: Address[Function]
    zstd_decompress: Address[Function]
    zstd_compressor: int
    zstd_decompressor: int
    lz4_compress: Address[Function]
    lz4_decompress: Address[Function]
    lz4_new_decompressor: Address[Function]
    lz4_free_decompressor: Address[Function]
    gzip_compress: Address[Function]
    gzip_decompress: Address[Function]
    gzip_decompressor: int
    gzip_new_compressor: Address[Function]
    gzip_free_compressor: Address[Function]


THREAD = dtype_of(Thread)

keyring_at = accessor(Keyring)
key_at = record_accessor(WORKING_KEY[["secret_bytes", "nonces", "left_bytes"]])
thread_at = accessor(Thread)
