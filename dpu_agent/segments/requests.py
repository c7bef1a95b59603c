"""The arguments and results of the segment log's methods."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

from dpu_agent.segments.layout import TAG_BYTES
from kvlane.errors import ConfigError
from kvlane.kernels.native.records import Address
from kvlane.limits import KEY_BYTES

Advance = Callable[[int, int], None]
"""Is told the bytes that long work has done, and their total. It may wait, or raise to end it."""


class ItemStatus(IntEnum):
    """The result of one append, read or delete."""

    OK = 0
    NOT_FOUND = 1
    """The location is unknown, or its record was deleted or moved away."""
    NO_SPACE = 2
    """No directory has room: delete, and compact."""
    TOO_SHORT = 3
    """Read: the capacity is less than the record's length."""
    BAD_CHECKSUM = 4
    """Read: these are not the bytes that were appended."""
    IO_ERROR = 5
    """The device failed. A failed append may still be found after a restart."""


@dataclass(frozen=True, slots=True)
class Record:
    """A block to append. The caller must not change its memory until the ticket completes."""

    key: bytes
    address: Address[bytes]
    length: int
    checksum: int
    """CRC-32 of the bytes (``kvlane.kernels.native.rawmem.crc32``)."""
    tag: bytes = bytes(TAG_BYTES)
    encoding: int = 0
    """16 bits in which the caller describes the payload's encoding."""
    tenant: int = 0
    """64 bits that name the block's tenant; 0 if it is not known."""
    flags: int = 0
    """``EntryFlags``."""
    stamp: int = 0
    """The write's place in the order of a cluster; 0 if it has none."""

    def validate(self, max_block_bytes: int) -> None:
        """Raise ``ConfigError`` if the key, tag or payload has an invalid length."""
        if len(self.key) != KEY_BYTES or len(self.tag) != TAG_BYTES:
            raise ConfigError(f"a key has {KEY_BYTES} bytes and a tag {TAG_BYTES}; pad them")
        if not 0 < self.length <= max_block_bytes:
            raise ConfigError(
                f"a record of {self.length} bytes; 1 to {max_block_bytes} (max_block_bytes) fit"
            )


@dataclass(frozen=True, slots=True)
class Read:
    """A location, and the memory that its bytes go to."""

    location: int
    address: Address[bytes]
    capacity: int


@dataclass(frozen=True, slots=True)
class Kept:
    """A record that the log holds."""

    key: bytes
    location: int
    length: int
    checksum: int
    tag: bytes
    encoding: int
    tenant: int = 0
    flags: int = 0
    stamp: int = 0


@dataclass(frozen=True, slots=True)
class Completion:
    """The results of a ticket's items, in the order of the call."""

    ticket: int
    statuses: tuple[ItemStatus, ...]
    locations: tuple[int, ...]
    lengths: tuple[int, ...]
    """Bytes of each record, where it was found."""

    def have(self, status: ItemStatus) -> NDArray[np.bool_]:
        """Return which items have this status."""
        found: NDArray[np.bool_] = np.frombuffer(bytes(self.statuses), np.uint8) == status.value
        return found


@dataclass(frozen=True, slots=True)
class Usage:
    """The space that a log uses, and its counters."""

    capacity_bytes: int
    """A failed directory contributes only its segments in use."""
    live_bytes: int
    dead_bytes: int
    """Used bytes that are not live, including headers and the unwritten ends of sealed segments."""
    free_bytes: int
    records: int
    user_bytes: int
    """Payload that callers appended since the log was opened."""
    written_bytes: int
    """Bytes of all batches written since the log was opened."""
    compacted_bytes: int
    checksum_failures: int
    io_errors: int
    failed_directories: tuple[str, ...]
    sealed_share: float = 0.0
    """The mean live fraction of sealed segments that can be freed; the emptiest has no more."""

    @property
    def fragmentation(self) -> float:
        """Share of the used bytes that are dead."""
        used = self.live_bytes + self.dead_bytes
        return self.dead_bytes / used if used else 0.0
