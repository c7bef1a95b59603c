"""Compression and checksums for a cipher thread, with the bytes of ``kvlane.codecs``.

A length below 0 is a failure, which is also how zstd and LZ4 report theirs.
"""

from __future__ import annotations

from numba import types

from dpu_agent.data.cipher._recipe_kernels import CRC32C, DEFLATE, LZ4, SHA256, ZSTD, digest_bytes
from dpu_agent.offload.thread_state import Thread
from kvlane.kernels.jit import as_int, check, external, kernel
from kvlane.kernels.native.calls import call, call_five, call_seven
from kvlane.kernels.native.rawmem import bytes_at, stack_bytes, stack_words
from kvlane.kernels.native.records import Address

FAILED = -1
_LZ4_VERSION = 100
_CONTENT_SIZE, _LEVEL = 2, 4  # words of LZ4F_preferences_t
_LOW_HALF = 0xFFFFFFFF
_memcmp = external("memcmp", types.int32(types.int64, types.int64, types.int64))


@kernel
def are_equal(first: Address[bytes], second: Address[bytes], nbytes: int) -> bool:
    return bool(_memcmp(first, second, nbytes) == 0)


@kernel
def compressed_bound(nbytes: int) -> int:
    """Return the room in which each library compresses to the same bytes as in more."""
    return nbytes + nbytes // 256 + 64


@kernel
def compress(
    thread: Thread,
    algorithm: int,
    level: int,
    source: Address[bytes],
    nbytes: int,
    out: Address[bytes],
) -> int:
    """Write one frame to ``out``, which has ``compressed_bound`` bytes; return its length."""
    room = compressed_bound(nbytes)
    if algorithm == ZSTD:
        context = thread.zstd_compressor
        return int(call_seven(thread.zstd_compress, context, out, room, source, nbytes, level, 0))
    if algorithm == LZ4:
        preferences = stack_words(7)
        preferences[:] = 0
        preferences[_CONTENT_SIZE], preferences[_LEVEL] = nbytes, level
        address = as_int(preferences.ctypes.data)
        return int(call_five(thread.lz4_compress, out, room, source, nbytes, address))
    check(algorithm == DEFLATE)
    context = call(thread.gzip_new_compressor, level, 0, 0, 0)  # each has one level
    if context == 0:
        return FAILED
    length = call_five(thread.gzip_compress, context, source, nbytes, out, room)
    call(thread.gzip_free_compressor, context, 0, 0, 0)
    return int(length) if length > 0 else FAILED


@kernel
def _decompress_lz4(
    thread: Thread, source: Address[bytes], nbytes: int, out: Address[bytes], room: int
) -> int:
    words = stack_words(3)  # the context, the bytes taken and the bytes given
    at = as_int(words.ctypes.data)
    if call(thread.lz4_new_decompressor, at, _LZ4_VERSION, 0, 0) != 0:
        return FAILED
    read, written, wanted = 0, 0, 0
    while read < nbytes and wanted == 0:
        words[1], words[2] = nbytes - read, room - written
        to, origin = out + written, source + read
        wanted = call_seven(thread.lz4_decompress, words[0], to, at + 16, origin, at + 8, 0, 0)
        read, written = read + words[1], written + words[2]
    call(thread.lz4_free_decompressor, words[0], 0, 0, 0)
    return written if wanted == 0 else FAILED


@kernel
def _decompress_gzip(
    thread: Thread, source: Address[bytes], nbytes: int, out: Address[bytes], room: int
) -> int:
    words = stack_words(2)  # the bytes taken and the bytes given
    at, context = as_int(words.ctypes.data), thread.gzip_decompressor
    written = 0
    while nbytes > 0:
        to, left = out + written, room - written
        error = call_seven(thread.gzip_decompress, context, source, nbytes, to, left, at, at + 8)
        if error & _LOW_HALF:
            return FAILED
        source, nbytes, written = source + words[0], nbytes - words[0], written + words[1]
    return written


@kernel
def decompress(
    thread: Thread,
    algorithm: int,
    source: Address[bytes],
    nbytes: int,
    out: Address[bytes],
    room: int,
) -> int:
    """Decompress one or more whole frames, and return their length."""
    check(nbytes >= 0 and room >= 0)  # the libraries take them as unsigned
    if nbytes == 0:
        return FAILED
    if algorithm == ZSTD:
        context = thread.zstd_decompressor
        return int(call_five(thread.zstd_decompress, context, out, room, source, nbytes))
    if algorithm == LZ4:
        return _decompress_lz4(thread, source, nbytes, out, room)
    check(algorithm == DEFLATE)
    return _decompress_gzip(thread, source, nbytes, out, room)


@kernel
def write_digest(
    thread: Thread, algorithm: int, source: Address[bytes], nbytes: int, out: Address[bytes]
) -> bool:
    """Write a checksum; return whether the library has succeeded."""
    if algorithm == SHA256:
        return bool(call(thread.sha256, source, nbytes, out, 0) != 0)
    check(algorithm == CRC32C)
    value, digest = call(thread.crc32c, 0, source, nbytes, 0), bytes_at(out, 4)
    for at in range(4):
        digest[at] = value >> 8 * at & 0xFF
    return True


@kernel
def has_digest(thread: Thread, algorithm: int, source: Address[bytes], nbytes: int) -> bool:
    """Return whether ``nbytes`` are followed by their checksum."""
    digest = stack_bytes(32)
    at: Address[bytes] = Address(as_int(digest.ctypes.data))
    is_summed = write_digest(thread, algorithm, source, nbytes, at)
    return bool(is_summed and are_equal(at, source + nbytes, digest_bytes(algorithm)))
