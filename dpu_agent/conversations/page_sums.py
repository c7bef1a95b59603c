"""The checksum that each page of a database must have, in a file beside it.

A page whose last write the SSD has dropped is sound in itself, and only this list shows that it is
stale. The file has sectors of 127 checksums and their CRC-32, little-endian. The pages of a missing
or damaged sector are unlisted: they are taken as they are found, and only ``repair`` lists them.
"""

from __future__ import annotations

import logging
import os
import zlib
from collections import defaultdict
from pathlib import Path

import numpy as np

from dpu_agent.base.durable_files import create_private, sync_directory

SUFFIX = "-sums"
_SECTOR_BYTES, _SUM_BYTES = 512, 4
_PAGES_PER_SECTOR = _SECTOR_BYTES // _SUM_BYTES - 1
_UNKNOWN = bytes(_SUM_BYTES)
_log = logging.getLogger(__name__)


class PageSums:
    """Is saved with each sync of the database, while the write-ahead log still has the pages."""

    def __init__(self, database: str) -> None:
        self.path = Path(database + SUFFIX)
        self._sectors: defaultdict[int, bytearray] = defaultdict(_unknown_sector)
        self._sectors |= self._saved_sectors()
        self._unsaved: set[int] = set()
        self._found: dict[int, bytes] = {}
        """The checksums of the unlisted pages that were read."""

    def note(self, page: int, checksum: bytes) -> None:
        """Record the checksum of a page that is written."""
        sector, place = _place_of(page)
        self._sectors[sector][place] = checksum
        self._unsaved.add(sector)
        self._found.pop(page, None)

    def admits(self, page: int, checksum: bytes) -> bool:
        """Return whether a sound page is the one that was written last."""
        sector, place = _place_of(page)
        if self._sectors[sector][place] == _UNKNOWN:
            return self._found.setdefault(page, checksum) == checksum
        return self._sectors[sector][place] == checksum

    def unlisted(self, pages: int) -> list[int]:
        """Return those of the first pages that have no entry."""
        whole, rest = divmod(pages, _PAGES_PER_SECTOR)
        known = [self._sectors[at] for at in range(whole)]
        known.append(self._sectors[whole][: rest * _SUM_BYTES])
        return [*map(int, np.flatnonzero(np.frombuffer(b"".join(known), "<u4") == 0))]

    def save(self) -> None:
        """Make the changes durable, or else remove the file. Raise ``OSError`` if it stays old."""
        if not self._unsaved:
            return
        try:
            self._write_unsaved()
        except OSError as error:
            _log.warning("%s cannot be written (%s); check the disk", self.path, error.strerror)
            self._unsaved = set(self._sectors)
            self.path.unlink(missing_ok=True)
            sync_directory(self.path.parent)
        else:
            self._unsaved.clear()

    def repair(self) -> None:
        """List the pages that were read, then read the file, and write the sectors that differ."""
        while self._found:
            self.note(*self._found.popitem())
        saved = self._saved_sectors()
        self._unsaved.update(at for at, sums in self._sectors.items() if saved.get(at) != sums)
        self.save()

    def _write_unsaved(self) -> None:
        try:
            descriptor = os.open(self.path, os.O_WRONLY)
        except FileNotFoundError:
            descriptor = create_private(self.path, self.path.parent.stat())
            self._unsaved = set(self._sectors)
        with open(descriptor, "wb") as file:
            for at in sorted(self._unsaved):
                file.seek(at * _SECTOR_BYTES)
                file.write(_sealed(self._sectors[at], at))
            file.flush()
            os.fdatasync(descriptor)

    def _saved_sectors(self) -> dict[int, bytearray]:
        sound = {}
        try:
            with self.path.open("rb") as file:
                for at, sector in enumerate(iter(lambda: file.read(_SECTOR_BYTES), b"")):
                    sums = bytearray(sector[:-_SUM_BYTES])
                    if len(sector) == _SECTOR_BYTES and sector == _sealed(sums, at):
                        sound[at] = sums
        except FileNotFoundError:
            pass
        except OSError as error:
            _log.warning("%s is unreadable (%s); check the disk", self.path, error.strerror)
        return sound


def _unknown_sector() -> bytearray:
    return bytearray(_UNKNOWN * _PAGES_PER_SECTOR)


def _place_of(page: int) -> tuple[int, slice]:
    sector, entry = divmod(page, _PAGES_PER_SECTOR)
    return sector, slice(entry * _SUM_BYTES, (entry + 1) * _SUM_BYTES)


def _sealed(sums: bytearray, sector: int) -> bytes:
    return bytes(sums) + zlib.crc32(sums, sector).to_bytes(_SUM_BYTES, "little")
