"""A file system for SQLite (a VFS) that checks each page that it reads from the disk.

A page of the database ends with a CRC-32, which covers its number too, and ``PageSums`` has it a
second time. SQLite checks the write-ahead log only at the opening, so the checksums of that file's
pages are kept in memory.
"""

from __future__ import annotations

import zlib
from collections.abc import Buffer
from pathlib import Path

import apsw

from dpu_agent.conversations.page_sums import PageSums

NAME = "kvlane"
PAGE_BYTES, CHECKSUM_BYTES = 4096, 4
REPAIR_SUMS = 1000
"""The file control that repairs the list of checksums. SQLite keeps the codes below 100."""
_LOG_HEADER_BYTES, _FRAME_HEADER_BYTES = 32, 24

# ruff: noqa: N802 - SQLite names the methods


def _checksum_of(page: bytes, offset: int) -> bytes:
    return zlib.crc32(page[:-CHECKSUM_BYTES], offset // PAGE_BYTES).to_bytes(
        CHECKSUM_BYTES, "little"
    )


def _damage_of(page: bytes, offset: int, sums: PageSums) -> str:
    number, checksum = offset // PAGE_BYTES, page[-CHECKSUM_BYTES:]
    if checksum != _checksum_of(page, offset):
        return f"page {number + 1} has a wrong checksum"
    if not sums.admits(number, checksum):
        return (
            f"page {number + 1} is not the one last written according to {sums.path.name}, so the "
            f"disk has lost a write to one of the two. Only if you have replaced either file "
            f"yourself, remove {sums.path.name}"
        )
    return ""


def find_damage(path: Path) -> str:
    """Describe a database's first bad page, or return nothing. This writes and locks nothing.

    Call it from another process than the agent's, whose lock would end when the file is closed.
    """
    # An agent that runs may rewrite pages meanwhile, so a page must be bad twice.
    first, logged = _damaged_pages(path), _logged_offsets(path)
    again = _damaged_pages(path) if first.keys() - logged else {}
    return next((first[at] for at in again if at in first and at not in logged), "")


def has_unlisted_pages(path: Path) -> bool:
    """Return whether pages outside the write-ahead log lack their entries. This writes nothing."""
    # In this order, a checkpoint of an agent that runs leaves no page uncovered.
    pages, logged = path.stat().st_size // PAGE_BYTES, _logged_offsets(path)
    return any(page * PAGE_BYTES not in logged for page in PageSums(str(path)).unlisted(pages))


def _damaged_pages(path: Path) -> dict[int, str]:
    sums, found = PageSums(str(path)), {}
    with path.open("rb") as file:
        for number, page in enumerate(iter(lambda: file.read(PAGE_BYTES), b"")):
            if damage := _damage_of(page, offset := number * PAGE_BYTES, sums):
                found[offset] = damage
    return found


def _logged_offsets(path: Path) -> set[int]:
    """Return the pages that the write-ahead log replaces (SQLite's file format, section 4.1)."""
    try:
        log = Path(f"{path}-wal").read_bytes()
    except FileNotFoundError:
        return set()
    frames = range(_LOG_HEADER_BYTES, len(log), _FRAME_HEADER_BYTES + PAGE_BYTES)
    return {(int.from_bytes(log[at : at + 4], "big") - 1) * PAGE_BYTES for at in frames}


class _DatabaseFile(apsw.VFSFile):
    def __init__(self, name: str | apsw.URIFilename | None, flags: list[int]) -> None:
        super().__init__("", name, flags)
        self._sums = PageSums(name.filename() if isinstance(name, apsw.URIFilename) else str(name))

    def xRead(self, amount: int, offset: int) -> bytes:
        page = super().xRead(amount, offset)
        if amount != PAGE_BYTES:
            return page
        if damage := _damage_of(page, offset, self._sums):
            raise apsw.CorruptError(damage)
        return page

    def xWrite(self, data: Buffer, offset: int) -> None:
        page = bytes(data)
        checksum = _checksum_of(page, offset)
        super().xWrite(page[:-CHECKSUM_BYTES] + checksum, offset)
        self._sums.note(offset // PAGE_BYTES, checksum)

    def xSync(self, flags: int) -> None:
        super().xSync(flags)
        self._sums.save()

    def xFileControl(self, op: int, ptr: int) -> bool:
        if op != REPAIR_SUMS:
            return super().xFileControl(op, ptr)
        self._sums.repair()
        return True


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
            return _DatabaseFile(name, flags)
        if flags[0] & apsw.SQLITE_OPEN_WAL:
            return _LogFile(name, flags)
        return apsw.VFSFile("", name, flags)


_REGISTERED = _CheckedPages(NAME, base="")
