"""Staging: the registered memory through which unregistered blocks are copied."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable

from host_driver.regions.table import Region
from kvlane.errors import VerbsError

ALIGNMENT_BYTES = 64
"""Pieces start on cache lines."""
_POPULATED_STEP_BYTES = 2 << 20


def aligned(nbytes: int) -> int:
    """``nbytes`` rounded up to the alignment."""
    return -(-nbytes // ALIGNMENT_BYTES) * ALIGNMENT_BYTES


class Staging:
    """First-fit allocator over one region.

    There are never more pieces than commands in flight, so lists are short.
    """

    def __init__(
        self,
        region: Region,
        window_key: int = 0,
        *,
        populate: Callable[[int, int], bool] | None = None,
    ) -> None:
        """``populate`` is that of a sparse region's device; ``VerbsError`` without memory."""
        self.region = region
        self.window_key = window_key
        """The key of the device's window, or 0. With one, STORE and RETRIEVE need no staging."""
        self.capacity_bytes = region.length // ALIGNMENT_BYTES * ALIGNMENT_BYTES
        self._gaps: list[tuple[int, int]] = [(0, self.capacity_bytes)]
        """(offset, bytes), ordered, never adjacent."""
        self._pieces: dict[int, int] = {}
        """Offset -> bytes."""
        self._populate = populate
        self.ready_bytes = 0 if populate else self.capacity_bytes
        """The start of the region that has its pages. Nobody may touch the rest."""
        self._make_ready(min(_POPULATED_STEP_BYTES, self.capacity_bytes))

    def _make_ready(self, end_bytes: int) -> bool:
        """Populate up to an offset; return False if a piece's release must be awaited instead."""
        if end_bytes <= self.ready_bytes or self._populate is None:
            return True
        end_bytes = min(end_bytes + -end_bytes % _POPULATED_STEP_BYTES, self.capacity_bytes)
        if self._populate(self.region.addr + self.ready_bytes, end_bytes - self.ready_bytes):
            self.ready_bytes = end_bytes
        elif not self._pieces:
            raise VerbsError(
                f"there is no memory for {end_bytes} bytes of staging; free some, or lower "
                f"staging_bytes, and connect anew"
            )
        return self.ready_bytes == end_bytes

    @property
    def used_bytes(self) -> int:
        """Bytes in use."""
        return sum(self._pieces.values())

    def allocate(self, nbytes: int) -> int | None:
        """Return the address of a new piece, or None while no gap is large enough.

        Raise ``VerbsError`` if memory is too short even for this piece alone.
        """
        wanted = aligned(nbytes)
        for index, (offset, size) in enumerate(self._gaps):
            if size >= wanted:
                if not self._make_ready(offset + wanted):
                    return None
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
