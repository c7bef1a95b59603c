"""The records of a cipher thread, and of the keys that it reads."""

from __future__ import annotations

from typing import Any

from dpu_agent.data.cipher.key_state import Keyring
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, Function, dtype_of

PATH_BYTES, SCRATCH_BYTES = 4096, 256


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
thread_at = accessor(Thread)
