"""The records of a cipher thread, and of the keys that it reads."""

from __future__ import annotations

import numpy as np

from kvlane.kernels.native.rawmem import int_record, record_accessor

PATH_BYTES, SCRATCH_BYTES = 4096, 256
SECRET_BYTES = ORIGIN_BYTES = 32
"""A frame's *origin* is its data key's id and its salt, which name a working key."""

KEYRING = int_record(
    "gate",  # address of the lock that guards the rest
    "path",  # address of PATH_BYTES with the name of the tenant's key file
    *("inode", "modified_ns", "file_bytes"),  # of that file, when the keys were read
    "keys",  # address of the WORKING_KEY table, which begins with one sealing key for each cipher
    "key_count",
)
WORKING_KEY = np.dtype(
    [
        ("secret", "u1", SECRET_BYTES),
        ("origin", "u1", ORIGIN_BYTES),
        ("secret_bytes", "i8"),  # 0 = there is no key
        ("nonces", "i8"),  # the last one that a sealing key has used
        ("left_bytes", "i8"),  # that it may still seal
    ]
)
THREAD = int_record(
    "is_stopping",
    "ciphers",  # address of the lane's CIPHERS
    "path",  # address of PATH_BYTES
    "scratch",  # address of SCRATCH_BYTES
    "key",  # address of a copy of the WORKING_KEY in use
    "init",  # encrypt_init or decrypt_init, whichever gave the context its key; 0 = it has none
    "keyed_step",  # address of the job's STEP whose key the context has, or 0
    "statx",  # number of the system call
    # The functions and objects of ``libraries``; 0 = the library is missing.
    *("context", "encrypt_init", "decrypt_init", "cipher", "control", "reset"),
    *("aes_128", "aes_256", "random", "sha256", "crc32c"),
    *("zstd_compress", "zstd_decompress", "zstd_compressor", "zstd_decompressor"),
    *("lz4_compress", "lz4_decompress", "lz4_new_decompressor", "lz4_free_decompressor"),
    *("gzip_compress", "gzip_decompress", "gzip_decompressor"),
    *("gzip_new_compressor", "gzip_free_compressor"),
)

keyring_at = record_accessor(KEYRING)
key_at = record_accessor(WORKING_KEY[["secret_bytes", "nonces", "left_bytes"]])
thread_at = record_accessor(THREAD)
