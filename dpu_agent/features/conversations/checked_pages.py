"""A file system for SQLite (a VFS) that checks each page that it reads from the disk.

A page of the database ends with a CRC-32, which covers its number too. SQLite checks the
write-ahead log only at the opening, so the checksums of that file's pages are kept in memory.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING

import apsw

if TYPE_CHECKING:
    from typing_extensions import Buffer

NAME = "kvlane"
PAGE_BYTES, CHECKSUM_BYTES = 4096, 4
_FRAME_HEADER_BYTES = 24

# ruff: noqa: N802 - SQLite names the methods


def _checksum_of(page: bytes, offset: int) -> bytes:
    return zlib.crc32(page[:-CHECKSUM_BYTES], offset // PAGE_BYTES).to_bytes(
        CHECKSUM_BYTES, "little"
    )


class _DatabaseFile(apsw.VFSFile):
    def xRead(self, amount: int, offset: int) -> bytes:
        page = super().xRead(amount, offset)
        if amount == PAGE_BYTES and page[-CHECKSUM_BYTES:] != _checksum_of(page, offset):
            raise apsw.CorruptError(f"page {offset // PAGE_BYTES + 1} has a wrong checksum")
        return page

    def xWrite(self, data: Buffer, offset: int) -> None:
        page = bytes(data)
        super().xWrite(page[:-CHECKSUM_BYTES] + _checksum_of(page, offset), offset)


class _LogFile(apsw.VFSFile):
    def __init__(self, name: str | apsw.URIFilename | None, flags: list[int]) -> None:
        super().__init__("", name, flags)
        self._checksums: dict[int, int] = {}
        """By the offset of the page."""

    def xRead(self, amount: int, offset: int) -> bytes:
        data = super().xRead(amount, offset)
        if amount in (PAGE_BYTES, _FRAME_HEADER_BYTES + PAGE_BYTES):
            before = amount - PAGE_BYTES
            checksum = zlib.crc32(data[before:])
            # Only the recovery reads a page that was not written here, and it checks the page.
            if self._checksums.setdefault(offset + before, checksum) != checksum:
                raise apsw.CorruptError("a page of the write-ahead log has a wrong checksum")
        return data

    def xWrite(self, data: Buffer, offset: int) -> None:
        super().xWrite(data, offset)
        if memoryview(data).nbytes == PAGE_BYTES:
            self._checksums[offset] = zlib.crc32(data)


class _CheckedPages(apsw.VFS):
    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> apsw.VFSFile:
        if flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
            return _DatabaseFile("", name, flags)
        if flags[0] & apsw.SQLITE_OPEN_WAL:
            return _LogFile(name, flags)
        return apsw.VFSFile("", name, flags)


_REGISTERED = _CheckedPages(NAME, base="")
