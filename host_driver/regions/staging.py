"""Staging: the registered memory through which unregistered blocks are copied."""

from __future__ import annotations

from bisect import bisect_left, insort

from host_driver.regions.table import Region

ALIGNMENT_BYTES = 64
"""Pieces start on cache lines."""


def aligned(nbytes: int) -> int:
    """``nbytes`` rounded up to the alignment."""
    return -(-nbytes // ALIGNMENT_BYTES) * ALIGNMENT_BYTES


class Staging:
    """First-fit allocator over one region.

    There are never more pieces than commands in flight, so lists are short.
    """

    def __init__(self, region: Region, window_key: int = 0) -> None:
        self.region = region
        self.window_key = window_key
        """The key of the device's window, or 0. With one, STORE and RETRIEVE need no staging."""
        self.capacity_bytes = region.length // ALIGNMENT_BYTES * ALIGNMENT_BYTES
        self._gaps: list[tuple[int, int]] = [(0, self.capacity_bytes)]
        """(offset, bytes), ordered, never adjacent."""
        self._pieces: dict[int, int] = {}
        """Offset -> bytes."""

    @property
    def used_bytes(self) -> int:
        """Bytes in use."""
        return sum(self._pieces.values())

    def allocate(self, nbytes: int) -> int | None:
        """Return the address of a new piece, or None while no gap is large enough."""
        wanted = aligned(nbytes)
        for index, (offset, size) in enumerate(self._gaps):
            if size >= wanted:
                rest = [(offset + wanted, size - wanted)] if size > wanted else []
                self._gaps[index : index + 1] = rest
                self._pieces[offset] = wanted
                return self.region.addr + offset
        return None

    def release(self, addr: int) -> None:
        """Free a piece that ``allocate`` returned."""
        offset = addr - self.region.addr
        size = self._pieces.pop(offset)
        index = bisect_left(self._gaps, (offset, 0))
        if index < len(self._gaps) and self._gaps[index][0] == offset + size:
            size += self._gaps.pop(index)[1]
        if index and sum(self._gaps[index - 1]) == offset:
            offset, previous = self._gaps.pop(index - 1)
            size += previous
        insort(self._gaps, (offset, size))
