"""Block compression: a byte shuffle, then zstd. Blocks that barely shrink stay raw."""

from __future__ import annotations

import numpy as np
import zstandard

from dpu_agent.segments.direct_file import memory_at
from dpu_agent.segments.layout import PAGE_BYTES, padded
from dpu_agent.tiers.ssd._shuffle_kernels import shuffle, unshuffle
from dpu_agent.tiers.ssd.encoded_block import HEADER_BYTES, BlockHeader
from kvlane.errors import StorageFormatError
from kvlane.kernels.native.rawmem import crc32
from kvlane.kernels.native.records import Address

_LEAST_SAVED = 16
"""Compression must save at least 1/16 of the block, and at least one page."""
_PIECES, _PIECE_BYTES = 4, 16 << 10
"""A long block is sampled first, in several places because its end may be zeros."""
_LEAST_SAVED_OF_SAMPLE = 64
_MIN_MATCH = 7
"""Shorter matches are accidental in shuffled numbers; they halve the speed and enlarge frames."""
_FAST_LEVEL, _FAST_HASH_LOG = 1, 10
"""A small table of matches at the fastest level, for the same reason."""


class BlockCodec:
    """Compresses and decompresses blocks. Not thread-safe: it has one scratch buffer."""

    def __init__(self, level: int, element_bytes: int, block_bytes: int) -> None:
        """``block_bytes`` is the largest block size; the other arguments affect only encoding."""
        self._error = zstandard.ZstdError
        self._frame_parameters = zstandard.get_frame_parameters
        self._element_bytes = element_bytes
        hash_log = {"hash_log": _FAST_HASH_LOG} if level == _FAST_LEVEL else {}
        parameters = zstandard.ZstdCompressionParameters.from_level(
            level, source_size=block_bytes, min_match=_MIN_MATCH, **hash_log
        )
        self._compressor = zstandard.ZstdCompressor(compression_params=parameters)
        window_bytes = 1 << max(block_bytes - 1, 1 << 10).bit_length()
        self._decompressor = zstandard.ZstdDecompressor(max_window_size=window_bytes)
        self._scratch = np.empty(max(block_bytes, _PIECES * _PIECE_BYTES), np.uint8)
        self._scratch_address: Address[bytes] = Address(self._scratch.ctypes.data)

    def encode(
        self, address: Address[bytes], length: int, checksum: int, target: memoryview
    ) -> int:
        """Compress a block into ``target``, which must have room for the raw block. Return the
        compressed size, or 0 if compression saves too little."""
        if length <= PAGE_BYTES or not self._looks_compressible(address, length):
            return 0
        shuffle(self._scratch_address, address, length, self._element_bytes)
        frame = self._compressor.compress(self._scratch[:length].data)
        stored = HEADER_BYTES + len(frame)
        if padded(stored) + PAGE_BYTES > padded(length) or stored > length - length // _LEAST_SAVED:
            return 0
        target[:HEADER_BYTES] = BlockHeader(length, checksum, self._element_bytes).emit()
        target[HEADER_BYTES:stored] = frame
        return stored

    def _looks_compressible(self, address: Address[bytes], length: int) -> bool:
        sample = _PIECES * _PIECE_BYTES
        if length < 2 * sample:
            return True
        for number in range(_PIECES):
            # The samples are evenly spaced and start on element boundaries.
            at = (length - _PIECE_BYTES) * number // (_PIECES - 1) & -PAGE_BYTES
            put = self._scratch_address + number * _PIECE_BYTES
            shuffle(put, address + at, _PIECE_BYTES, self._element_bytes)
        frame = self._compressor.compress(self._scratch[:sample].data)
        return len(frame) < sample - sample // _LEAST_SAVED_OF_SAMPLE

    def decode(self, address: Address[bytes], stored: int, length: int) -> bool:
        """Decompress ``stored`` bytes in place into a block of ``length`` bytes. Return False,
        leaving garbage, if they are invalid. Never writes beyond ``length``."""
        if stored <= HEADER_BYTES:
            return False
        try:
            header = BlockHeader.parse(bytes(memory_at(address, stored)[:HEADER_BYTES]))
            if header.length != length or length > len(self._scratch):
                return False
            frame = memory_at(address + HEADER_BYTES, stored - HEADER_BYTES)
            if self._frame_parameters(frame).content_size != length:
                return False
            with self._decompressor.stream_reader(frame) as reader:
                if reader.readinto(self._scratch[:length].data) != length:
                    return False
        except (self._error, StorageFormatError):
            return False
        unshuffle(address, self._scratch_address, length, header.element_bytes)
        return crc32(0, address, length) == header.checksum
