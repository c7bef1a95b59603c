"""The record of a cipher thread."""

from __future__ import annotations

from dpu_agent.data.cipher.cipher_state import Ciphers
from dpu_agent.data.cipher.key_state import WorkingKey
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, Function, dtype_of

PATH_BYTES, SCRATCH_BYTES = 4096, 256


class Thread:
    """A cipher thread's memory, and its functions and contexts of the libraries."""

    is_stopping: int
    ciphers: Address[Ciphers]  # the lane's
    path: Address[bytes]  # PATH_BYTES
    scratch: Address[int]  # SCRATCH_BYTES
    key: Address[WorkingKey]  # a copy of the one in use
    init: Address[Function]  # encrypt_init or decrypt_init, whichever set the key; NULL = none has
    keyed_step: int  # names the context's key, as the address of a job's step does; or 0
    statx: int  # number of the system call
    quantisers: Address[int]  # the rows of ``cipher_threads._quantiser_rows``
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

thread_at = accessor(Thread)
