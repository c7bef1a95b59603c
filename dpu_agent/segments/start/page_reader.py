"""Reads a segment's pages for recovery, and tolerates unreadable pages."""

from __future__ import annotations

import errno

from dpu_agent.segments.direct_file import SegmentFile, aligned_buffer
from dpu_agent.segments.layout import PAGE_BYTES, Superblock
from dpu_agent.segments.parity.striped_file import StripedFile, repaired
from dpu_agent.segments.start.recovery import Contents, scan

_OF_THE_MEDIUM = (errno.EIO, errno.EILSEQ, errno.EBADMSG, errno.ENODATA)
"""Error numbers that mean lost data. Other errors may be temporary and are raised."""


class PageReader:
    """Reads a file, and returns zeros for each unreadable page."""

    def __init__(self, file: SegmentFile) -> None:
        self._file = file
        self.unreadable: set[int] = set()
        """The offsets of the unreadable pages."""

    def read(self, offset: int, nbytes: int) -> bytes:
        """Read whole pages. After an error of the medium, retry page by page."""
        buffer = aligned_buffer(nbytes)
        try:
            self._file.read([buffer], offset)
        except OSError as error:
            if error.errno not in _OF_THE_MEDIUM:
                raise
            if nbytes > PAGE_BYTES:
                pages = range(offset, offset + nbytes, PAGE_BYTES)
                return b"".join(self.read(page, PAGE_BYTES) for page in pages)
            self.unreadable.add(offset)
            return bytes(nbytes)
        return bytes(buffer)


def scanned(
    reader: PageReader, file: SegmentFile, superblock: Superblock, synced: int = 0
) -> Contents:
    """Scan a segment, and repair a header or payload before it is judged."""
    steps = scan(superblock, repairs=isinstance(file, StripedFile), synced=synced)
    try:
        ask = next(steps)
        while True:
            if ask.vouch is None:
                ask = steps.send(reader.read(ask.offset, ask.nbytes))
            else:
                ask = steps.send(repaired(file, ask.offset, ask.nbytes, ask.vouch) or b"")
    except StopIteration as stop:
        contents: Contents = stop.value
        return contents
