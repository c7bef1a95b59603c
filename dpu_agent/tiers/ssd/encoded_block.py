"""The format of a compressed block: a 16-byte little-endian header, then one zstd frame.

The header is also the record's tag, so recovery learns each block's uncompressed length and
checksum without reading the block. In the tag of a dated block, compressed or not, the second of
its first STORE takes the place of the magic number.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.stamps import UNDATED
from dpu_agent.segments.layout import TAG_BYTES
from kvlane.errors import StorageFormatError
from kvlane.limits import MAX_BLOCK_BYTES

RAW = 0
"""Encoding of a record whose bytes are the block."""
ZSTD = 1
"""Encoding of a record whose bytes are a header and a frame; it is shorter than the block."""

ELEMENT_BYTES = (1, 2, 4)
"""The supported element sizes of the byte shuffle; 1 means no shuffle."""

_MAGIC = int.from_bytes(b"KVZB", "little")
_VERSION = 1
HEADER = np.dtype(
    [
        ("magic", "<u4"),
        ("version", "u1"),
        ("element_bytes", "u1"),
        ("reserved", "<u2"),
        ("length", "<u4"),
        ("checksum", "<u4"),
    ]
)
HEADER_BYTES = HEADER.itemsize
assert HEADER_BYTES == TAG_BYTES
_SECOND_BYTES = HEADER["magic"].itemsize


@dataclass(frozen=True, slots=True)
class BlockHeader:
    """The length, CRC-32 and shuffle element size of a block before compression."""

    length: int
    checksum: int
    element_bytes: int

    def emit(self) -> bytes:
        """Serialize the header."""
        row = (_MAGIC, _VERSION, self.element_bytes, 0, self.length, self.checksum)
        return np.array([row], HEADER).tobytes()

    @staticmethod
    def parse(data: bytes) -> BlockHeader:
        """Parse a header; raise ``StorageFormatError`` if it is invalid or of another version."""
        if len(data) != HEADER_BYTES:
            raise StorageFormatError(f"a block's header has {HEADER_BYTES} bytes, not {len(data)}")
        row = np.frombuffer(data, HEADER)[0]
        if row["magic"] != _MAGIC or row["version"] != _VERSION or row["reserved"] != 0:
            raise StorageFormatError(
                "a block is compressed in a form that this version does not know; use the "
                "version that wrote it, or empty the directories"
            )
        header = BlockHeader(int(row["length"]), int(row["checksum"]), int(row["element_bytes"]))
        if not 0 < header.length <= MAX_BLOCK_BYTES or header.element_bytes not in ELEMENT_BYTES:
            raise StorageFormatError(f"a compressed block has an invalid header: {header}")
        return header


def tags_for(stored_s: NDArray[np.int64]) -> Any:
    """Return the tags of uncompressed blocks."""
    tags = np.zeros(len(stored_s), HEADER)
    tags["magic"] = stored_s
    return tags.view(f"V{TAG_BYTES}")


def compressed_tag(tag: bytes, header: bytes) -> bytes:
    """Return a block's tag after its compression."""
    return tag[:_SECOND_BYTES] + header[_SECOND_BYTES:] if any(tag[:_SECOND_BYTES]) else header


def stored_s_of(entries: Any) -> NDArray[np.uint32]:
    """Return the second of each of a log's entries, or ``UNDATED``."""
    first = entries["tag"].copy().view(HEADER)["magic"]
    return np.where(first == _MAGIC, np.uint32(UNDATED), first)


def plain_facts(entries: Any) -> tuple[NDArray[np.uint32], NDArray[np.uint32]]:
    """Return the uncompressed lengths and checksums of a log's entries. Raise
    ``StorageFormatError`` for an unknown encoding or header."""
    if (encoding := int(entries["encoding"].max(initial=RAW))) == RAW:
        return entries["length"], entries["checksum"]
    if encoding != ZSTD:
        raise StorageFormatError(
            f"a block is kept with encoding {encoding}, which this version does not know; use the "
            f"version that wrote it, or empty the directories"
        )
    is_raw, headers = entries["encoding"] == RAW, entries["tag"].copy().view(HEADER)
    kinds = headers[~is_raw]
    kinds["magic"], kinds["checksum"] = _MAGIC, 0  # few different headers are left
    for each in set(kinds.view(entries.dtype["tag"]).tolist()):
        BlockHeader.parse(each)
    lengths, checksums = (np.where(is_raw, entries[n], headers[n]) for n in ("length", "checksum"))
    return lengths, checksums
