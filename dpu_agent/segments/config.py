"""The settings of a segment log."""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import ceil
from pathlib import Path

from dpu_agent.segments.layout import FIRST_BATCH, MAX_HEADER_BYTES, PAGE_BYTES, padded
from kvlane.base.settings.config import parse_bytes
from kvlane.errors import ConfigError
from kvlane.limits import MAX_STRIPED_DIRECTORIES

DIRECT_MODES = ("auto", "require", "off")
MIN_SEGMENTS = 4
"""Two segments are open, one is reserved for compaction, and one is full."""
_SPARE_PART = 16
"""One segment in this many should stay free, plus one for compaction and one for appends."""
_SEGMENTS_PER_TOMBSTONES = 200
"""One segment in so many is reserved for tombstones. It holds those of 42 segments of the shortest
records, which is a fifth of 200. Once a fifth is dead, some segment is worth compacting."""
_USUAL_SEGMENTS, _FEW_SEGMENTS = 128, 8
_USUAL_SEGMENT_BYTES = 256 << 20
_USUAL_FILES, _MOST_FILES = 2_000, 16_000
"""Each file takes a descriptor, and 2 ms of a start. Large tiers have longer segments instead."""
_LONG_SEGMENT_BYTES = 8 << 30
_USUAL_BLOCKS = 16
"""With so many blocks in a segment, its unused end is small."""


def _segment_bytes_for(payload_bytes: int) -> int:
    return FIRST_BATCH + MAX_HEADER_BYTES + payload_bytes + PAGE_BYTES


def reserved_of(segments: int) -> int:
    """Return how many of a directory's segments callers' records must leave free.

    Compaction needs one to start, and the others take tombstones. They are among the spare ones.
    A directory with few segments reserves only the first, of which tombstones get a part.
    """
    if segments < 2 * _SPARE_PART:
        return 1
    return 1 + ceil(segments / _SEGMENTS_PER_TOMBSTONES)


def longest_block_in(segment_bytes: int) -> int:
    """Return the whole pages of payload that one record of a segment can have, in bytes."""
    return (segment_bytes - _segment_bytes_for(0)) // PAGE_BYTES * PAGE_BYTES


def fitting_segment_bytes(
    capacity_bytes: int,
    max_block_bytes: int,
    usual_block_bytes: int,
    found_bytes: int,
    directories: int = 1,
) -> int:
    """Choose a segment size; ``found_bytes`` is that of the existing files, or 0."""
    least = padded(_segment_bytes_for(max_block_bytes))
    if found_bytes >= least and not found_bytes % PAGE_BYTES:
        return found_bytes
    usual = min(capacity_bytes // _USUAL_SEGMENTS, _USUAL_SEGMENT_BYTES)
    roomy = min(capacity_bytes // _FEW_SEGMENTS, _USUAL_BLOCKS * padded(usual_block_bytes))
    whole_bytes = capacity_bytes * directories
    for_few_files = min(whole_bytes // _USUAL_FILES, _LONG_SEGMENT_BYTES)
    fitting = max(usual, roomy, for_few_files, whole_bytes // _MOST_FILES)
    fitting -= fitting % PAGE_BYTES
    has_few_blocks = fitting == roomy and capacity_bytes >= 2 * _SPARE_PART * fitting
    if usual_block_bytes < max_block_bytes or has_few_blocks:
        # Without room for headers, a few long blocks of a power of two would leave one's length.
        fitting = padded(_segment_bytes_for(fitting))
    return max(fitting, least)


@dataclass(frozen=True, slots=True)
class SegmentLogConfig:
    """The directories and limits of a log. An invalid value raises ``ConfigError``."""

    directories: tuple[Path, ...]
    """The log may use ``capacity_bytes`` in each. Use one directory for each device."""
    capacity_bytes: int
    segment_bytes: int = _USUAL_SEGMENT_BYTES
    max_block_bytes: int = 4 << 20
    read_depth: int = 16
    """The most concurrent reads in each directory."""
    write_depth: int = 8
    """The most concurrent writes in each directory."""
    max_waiting: int = 4096
    """The most unfinished items of all calls. A call beyond it raises ``CapacityError``."""
    sync: str = "group"
    """Ignored, and kept for callers that pass it: the log always syncs in groups."""
    direct: str = "auto"
    """Use O_DIRECT where it works (``auto``), fail without it (``require``), or never (``off``)."""
    compact_below: float = 0.5
    """Share of live bytes below which a segment is compacted. Compaction writes at most
    ``compact_below / (1 - compact_below)`` bytes for each that it makes room for."""
    compact_at_most: float = 0.85
    """The threshold that replaces ``compact_below`` in a directory that is short of room."""
    parity: int = 0
    """The number of directories that may be lost."""
    stripe_bytes: int = PAGE_BYTES
    """Each batch has a multiple of this length. Only ``striped`` sets it."""

    def __post_init__(self) -> None:
        if not self.directories or len(set(self.directories)) < len(self.directories):
            raise ConfigError("directories must name one or more paths, each once")
        count = len(self.directories)
        fits = self.parity in (1, 2) and self.parity + 2 <= count <= MAX_STRIPED_DIRECTORIES
        if self.parity and not fits:
            raise ConfigError(
                f"parity is {self.parity} with {count} directories; parity 1 needs 3 to "
                f"{MAX_STRIPED_DIRECTORIES} directories, and parity 2 needs at least 4"
            )
        for name in ("capacity_bytes", "segment_bytes", "max_block_bytes"):
            parse_bytes(getattr(self, name))
        if self.segment_bytes % PAGE_BYTES:
            raise ConfigError(f"segment_bytes must be a multiple of {PAGE_BYTES}")
        least = _segment_bytes_for(self.max_block_bytes)
        if self.max_block_bytes < 1 or self.segment_bytes < least or self.segment_bytes >= 1 << 40:
            raise ConfigError(
                f"segment_bytes ({self.segment_bytes}) must hold a block of max_block_bytes and "
                f"its header, {least} bytes, and be less than 1 TiB"
            )
        if self.max_block_bytes >= 1 << 31:
            raise ConfigError("max_block_bytes must be less than 2 GiB")
        if self.segments_per_directory < MIN_SEGMENTS:
            raise ConfigError(
                f"capacity_bytes ({self.capacity_bytes}) must hold {MIN_SEGMENTS} segments of "
                f"segment_bytes ({self.segment_bytes}); raise the one or lower the other"
            )
        for name in ("read_depth", "write_depth", "max_waiting"):
            if getattr(self, name) < 1:
                raise ConfigError(f"{name} must be at least 1")
        if self.direct not in DIRECT_MODES:
            raise ConfigError(f"direct must be one of {', '.join(DIRECT_MODES)}")
        if not 0 < self.compact_below <= self.compact_at_most <= 0.9:
            raise ConfigError("the thresholds must be 0 < compact_below <= compact_at_most <= 0.9")

    def striped(self) -> SegmentLogConfig:
        """Return the settings for the one volume that the directories form with parity."""
        data = len(self.directories) - self.parity
        segment_bytes = FIRST_BATCH + data * (self.segment_bytes - FIRST_BATCH)
        return replace(
            self,
            directories=self.directories[:1],
            capacity_bytes=self.segments_per_directory * segment_bytes,
            segment_bytes=segment_bytes,
            parity=0,
            stripe_bytes=data * PAGE_BYTES,
        )

    @property
    def segments_per_directory(self) -> int:
        """How many segment files a directory may have."""
        return self.capacity_bytes // self.segment_bytes

    @property
    def spare_segments(self) -> int:
        """The segments of a directory that should stay free, to leave time for making room."""
        return self.spare_of(self.segments_per_directory)

    def spare_of(self, segments: int) -> int:
        """Segments best kept free in a directory whose disk has room for ``segments``."""
        return 2 + min(segments, self.segments_per_directory) // _SPARE_PART
