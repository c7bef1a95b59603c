"""The bytes of a segment file: two superblocks, then batches, each a header and its payloads.

    segment = superblock (page) | superblock (page) | batch | batch | ... | summary
    batch   = header (128) | entry (96) x entry_count | zeros to a page | payload, padded | ...

Numbers are little-endian; everything begins at a multiple of ``PAGE_BYTES``. The dtypes are the
single source of the format, which docs/internals/segment-log.md explains. Nothing here does I/O,
and nothing that is parsed is believed before its checksum is right.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum, IntFlag
from typing import Any, NamedTuple

import numpy as np

from kvlane.errors import StorageFormatError
from kvlane.limits import KEY_BYTES

PAGE_BYTES = 4096
FORMAT_VERSION = 4
READ_VERSIONS = (1, 2, 3, FORMAT_VERSION)
"""Each version has zeros in the fields that later ones have added. One segment may have all."""
MANIFEST_VERSIONS = (1, 2)
"""The versions in the manifests of a log without parity."""
STRIPED_VERSION = 3
"""The version in the manifests of a log with parity."""
SUPERBLOCK_MAGIC = int.from_bytes(b"KVSG", "little")
BATCH_MAGIC = int.from_bytes(b"KVSB", "little")
LOG_ID_BYTES = 16
TAG_BYTES = 16
FIRST_BATCH = 2 * PAGE_BYTES
"""Where the first batch of a segment begins: behind both superblocks."""
MAX_ENTRIES_PER_BATCH = 500
"""Each entry needs up to two buffers, and one vectored write takes at most 1024."""
Vouch = Callable[[Any], int]
"""Returns how many of some bytes, from the first on, a checksum proves right; 0 for none."""


class DamagedSegmentError(StorageFormatError):
    """A segment file is too damaged to be used. The message names the damage."""


class SegmentState(IntEnum):
    """The state of a segment, as its superblock records it."""

    FREE = 0
    """Holds nothing; the file waits for its next use."""
    OPEN = 1
    """After ``end``, batches of this revision follow up to the first invalid one."""
    SEALED = 2
    """All batches before ``end`` were on stable storage when this was written."""


class EntryKind(IntEnum):
    """The kinds of entries in a batch."""

    BLOCK = 1
    TOMBSTONE = 2
    """An entry without payload, which only ends the record that it shadows."""
    MARK = 3
    """An entry without payload. It gives flags or a stamp to the record of its key and sequence."""


class EntryFlags(IntFlag):
    """The flags of a record."""

    NONE = 0
    PERSISTENT = 1
    UNSURE = 2
    """The record stems from version 1, which does not say whether it is persistent."""


_CHECKSUM_AT = 124
"""The checksum's offset in a superblock and in a batch header: the last 4 of 128 bytes."""

SUPERBLOCK = np.dtype(
    {
        "names": [
            "magic",
            "version",
            "state",
            "is_closed",
            "segment_bytes",
            "log_id",
            "incarnation",
            "revision",
            "end",
            "stripes",
            "summary",
            "checksum",
        ],
        "formats": ["<u4", "<u2", "u1", "u1", "<u8", "V16", *["<u8"] * 3, "V16", "2<u4", "<u4"],
        "offsets": [0, 4, 6, 7, 8, 16, 32, 40, 48, 56, 72, _CHECKSUM_AT],
        "itemsize": 128,
    }
)
"""The superblock with the higher ``revision`` is current. All bytes before ``end`` are durable.
``stripes`` has the numbers of data and parity pages in a stripe; zeros mean a plain file."""

BATCH_HEADER = np.dtype(
    {
        "names": [
            "magic",
            "version",
            "entry_count",
            "nbytes",
            "log_id",
            "incarnation",
            "offset",
            "synced_through",
            "first_ordinal",
            "revision",
            "checksum",
        ],
        "formats": ["<u4", "<u2", "<u4", "<u8", "V16", "<u8", "<u8", "<u8", "<u4", "<u8", "<u4"],
        "offsets": [0, 4, 8, 16, 24, 40, 48, 56, 64, 72, _CHECKSUM_AT],
        "itemsize": 128,
    }
)
"""``nbytes`` is the whole batch; all before ``synced_through`` was stable when it was written.
``revision`` is that of the superblock under which it was written."""

ENTRY = np.dtype(
    [
        ("key", "V32"),
        ("tag", "V16"),
        ("sequence", "<u8"),
        ("shadow", "<u8"),  # the location of the record that this one ends, or 0
        ("length", "<u4"),
        ("checksum", "<u4"),
        ("kind", "u1"),
        ("flags", "u1"),
        ("encoding", "<u2"),
        ("reserved", "<u4"),
        ("tenant", "<u8"),  # 0 = not known
        ("stamp", "<i8"),  # the write's place in a cluster's order; 0 = none
    ]
)
SUMMARY_ENTRY = np.dtype([("page" if n == "reserved" else n, t) for n, t, *_ in ENTRY.descr])
"""``page`` is where the payload begins. A summary has one for each ordinal; skipped ones are 0."""
_NEWER = "was written by a newer kvlane ({}); use that, or another directory"

assert ENTRY.itemsize == 96
assert ENTRY["key"].itemsize == KEY_BYTES  # the format is fixed, whatever the limit becomes


def padded(nbytes: int) -> int:
    """Round a length up to whole pages."""
    return -(-nbytes // PAGE_BYTES) * PAGE_BYTES


def page_bytes_of(lengths: Any) -> Any:
    """Return ``padded`` for an array of lengths, as int64."""
    return (np.asarray(lengths, np.int64) + (PAGE_BYTES - 1)) & -PAGE_BYTES


def header_nbytes(entry_count: int) -> int:
    """Length of the header of a batch with its table, in whole pages."""
    return padded(BATCH_HEADER.itemsize + entry_count * ENTRY.itemsize)


MAX_HEADER_BYTES = header_nbytes(MAX_ENTRIES_PER_BATCH)


class Summary(NamedTuple):
    """The length and the CRC-32 of the array of ``SUMMARY_ENTRY`` at a sealed segment's end."""

    entries: int
    checksum: int


NO_SUMMARY = Summary(0, 0)


@dataclass(frozen=True, slots=True)
class Superblock:
    """A segment's state, and the log that it belongs to."""

    state: SegmentState
    segment_bytes: int
    log_id: bytes
    incarnation: int
    """Numbers this use of the segment file. A log never repeats an incarnation."""
    revision: int
    end: int = 0
    summary: Summary = NO_SUMMARY
    is_closed: bool = False
    """Whether the appends had ended, so that no batch follows ``end`` in this revision."""

    def emit(self) -> bytes:
        """Serialise the superblock into one page."""
        record = np.zeros(1, SUPERBLOCK)
        row = record[0]
        row["magic"], row["version"], row["state"] = SUPERBLOCK_MAGIC, FORMAT_VERSION, self.state
        row["segment_bytes"], row["log_id"] = self.segment_bytes, np.void(self.log_id)
        row["incarnation"], row["revision"] = self.incarnation, self.revision
        row["end"], row["summary"], row["is_closed"] = self.end, self.summary, self.is_closed
        row["checksum"] = zlib.crc32(record.tobytes()[:_CHECKSUM_AT])
        return record.tobytes().ljust(PAGE_BYTES, b"\0")

    @property
    def page(self) -> int:
        """The offset to write to. Revisions alternate, so the current superblock survives."""
        return self.revision % 2 * PAGE_BYTES


def _parse_superblock(page: bytes) -> Superblock | None:
    if len(page) < SUPERBLOCK.itemsize:
        return None
    row = np.frombuffer(page, SUPERBLOCK, 1)[0]
    if row["magic"] != SUPERBLOCK_MAGIC:
        return None
    if row["version"] > FORMAT_VERSION:
        raise StorageFormatError(
            f"has format {int(row['version'])}, and this kvlane reads up to {FORMAT_VERSION}; use "
            f"a newer kvlane, or another directory"
        )
    if zlib.crc32(page[:_CHECKSUM_AT]) != row["checksum"] or row["state"] > SegmentState.SEALED:
        return None
    if any(row["stripes"].tobytes()):
        raise StorageFormatError("has stripes; move it back to the log with parity that it is from")
    return Superblock(
        state=SegmentState(int(row["state"])),
        segment_bytes=int(row["segment_bytes"]),
        log_id=row["log_id"].tobytes(),
        incarnation=int(row["incarnation"]),
        revision=int(row["revision"]),
        end=int(row["end"]),
        summary=Summary(*row["summary"].tolist()),
        is_closed=bool(row["is_closed"]),
    )


def revision_of(page: bytes) -> int:
    """Return the revision of a superblock of any version, or -1 if its checksum is wrong."""
    row = np.frombuffer(page, SUPERBLOCK, 1)[0]
    is_valid = (
        row["magic"] == SUPERBLOCK_MAGIC and zlib.crc32(page[:_CHECKSUM_AT]) == row["checksum"]
    )
    return int(row["revision"]) if is_valid else -1


def with_stripes(page: bytes, stripes: bytes) -> bytes:
    """Return a superblock with another field ``stripes``; an invalid one is returned as it is."""
    if revision_of(page) < 0:
        return page
    row = np.frombuffer(changed := bytearray(page), SUPERBLOCK, 1)
    row["stripes"] = np.void(stripes.ljust(SUPERBLOCK["stripes"].itemsize, b"\0"))
    row["checksum"] = zlib.crc32(changed[:_CHECKSUM_AT])
    return bytes(changed)


def vouch_for(length: int, checksum: int) -> Vouch:
    """Return the check of a record's payload."""
    return lambda pages: length * (zlib.crc32(memoryview(pages)[:length]) == checksum)


def current_superblock(pages: bytes) -> Superblock | None:
    """Return the current superblock from the first two pages of a file.

    Return None if the file was never used or its first superblock write was torn. Raise
    ``StorageFormatError``, without the file's name, for other files without a valid superblock.
    """
    halves = (pages[:PAGE_BYTES], pages[PAGE_BYTES : 2 * PAGE_BYTES])
    found = [block for block in map(_parse_superblock, halves) if block is not None]
    if found:
        return max(found, key=lambda block: block.revision)
    magic = SUPERBLOCK_MAGIC.to_bytes(4, "little")
    written = [half for half in halves if half.strip(b"\0")]
    if len(written) > 1 or any(not magic.startswith(half[:4].rstrip(b"\0")) for half in written):
        raise DamagedSegmentError(
            "is no segment of a kvlane log, or both its superblocks are damaged"
        )
    return None


@dataclass(frozen=True, slots=True)
class BatchPlace:
    """The position of a batch. A valid header must agree with these fields."""

    log_id: bytes
    incarnation: int
    offset: int
    first_ordinal: int
    segment_bytes: int
    revision: int
    """The lowest valid revision. It rejects batches that an earlier run left beyond its end."""


@dataclass(frozen=True, slots=True)
class Batch:
    """A parsed header: its entries, and where the payload of each begins in the segment."""

    offset: int
    nbytes: int
    synced_through: int
    first_ordinal: int
    entries: Any
    """Array of ENTRY."""
    payload_offsets: Any
    """Array of int64. A tombstone has the offset at which its payload would begin."""
    header: bytes = b""


def payload_offsets(batch_offset: int, lengths: Any) -> Any:
    """Where payloads of these lengths begin, in a batch at ``batch_offset``."""
    pages = page_bytes_of(lengths)
    before = np.cumsum(pages) - pages
    return batch_offset + header_nbytes(len(pages)) + before


def emit_header(
    place: BatchPlace, entries: Any, synced_through: int, nbytes: int | None = None
) -> bytes:
    """Serialise a batch header. ``nbytes`` makes it span whole stripes, or a failed write."""
    size = header_nbytes(len(entries))
    if nbytes is None:
        nbytes = size + sum(map(padded, map(int, entries["length"])))
    header = bytearray(size)
    record = np.frombuffer(header, BATCH_HEADER, 1)
    position = place.log_id, place.incarnation, place.offset, synced_through, place.first_ordinal
    record[0] = BATCH_MAGIC, FORMAT_VERSION, len(entries), nbytes, *position, place.revision, 0
    header[BATCH_HEADER.itemsize : BATCH_HEADER.itemsize + entries.nbytes] = entries.tobytes()
    record["checksum"] = _header_checksum(header)
    return bytes(header)


def _header_checksum(header: bytes | bytearray) -> int:
    """Return the CRC-32 of a header without its checksum field."""
    return zlib.crc32(header[BATCH_HEADER.itemsize :], zlib.crc32(header[:_CHECKSUM_AT]))


def wanted_header_bytes(page: bytes) -> int:
    """Return the length of the header that begins with ``page``, or 0 if it is no header."""
    if len(page) < PAGE_BYTES:
        return 0
    row = np.frombuffer(page, BATCH_HEADER, 1)[0]
    if row["magic"] != BATCH_MAGIC or row["version"] not in READ_VERSIONS:
        return 0
    count = int(row["entry_count"])
    return header_nbytes(count) if count <= MAX_ENTRIES_PER_BATCH else 0


def header_offsets(pages: bytes) -> list[int]:
    """Return the offsets of the pages that begin with the magic number of a batch."""
    firsts = np.frombuffer(pages, "<u4").reshape(-1, PAGE_BYTES // 4)[:, 0]
    found: list[int] = (np.flatnonzero(firsts == BATCH_MAGIC) * PAGE_BYTES).tolist()
    return found


def parse_batch(header: bytes, place: BatchPlace) -> Batch | None:
    """Parse a batch header. Return None if it is invalid or does not belong at ``place``."""
    size = wanted_header_bytes(header[:PAGE_BYTES])
    if not size or len(header) != size:
        return None
    row = np.frombuffer(header, BATCH_HEADER, 1)[0]
    if _header_checksum(header) != row["checksum"]:
        return None
    entries = np.frombuffer(header, ENTRY, int(row["entry_count"]), BATCH_HEADER.itemsize)
    nbytes = int(row["nbytes"])
    least = size + sum(map(padded, map(int, entries["length"])))
    here = row["log_id"].tobytes() == place.log_id and row["incarnation"] == place.incarnation
    ahead = int(row["first_ordinal"]) - place.first_ordinal
    # Ordinals may jump ahead after damage, and where a segment was reopened.
    ordered = 0 <= ahead <= place.segment_bytes // ENTRY.itemsize
    if row["revision"] < place.revision:
        return None
    if not here or not ordered or row["offset"] != place.offset or nbytes % PAGE_BYTES:
        return None
    if nbytes < least or place.offset + nbytes > place.segment_bytes:
        return None
    if row["version"] == 1:
        entries = entries.copy()
        entries["flags"] = EntryFlags.UNSURE
    elif entries["kind"].max(initial=0) > max(EntryKind):
        raise StorageFormatError(_NEWER.format("it has other kinds of records"))
    return Batch(
        offset=place.offset,
        nbytes=nbytes,
        synced_through=int(row["synced_through"]),
        first_ordinal=int(row["first_ordinal"]),
        entries=entries,
        payload_offsets=payload_offsets(place.offset, entries["length"]),
        header=header,
    )
