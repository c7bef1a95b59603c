"""The packs of a target in sorted arrays, because there may be millions."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping

import numpy as np
from numpy.typing import NDArray

from dpu_agent.core.block_entries import Entries

PACK_NAME = re.compile(r"[0-9a-f]{64}")
_KEPT_BYTES = 16
_ROW = np.dtype([("start", f"V{_KEPT_BYTES}"), ("nbytes", ">u4")])
"""The first half of a pack's name, and its size."""
_WHOLE_ROW = np.dtype(f"S{_ROW.itemsize}")
_MOST_BYTES = (1 << 32) - 1


class PackTable:
    """Takes 20 bytes for a pack. Callers keep their own facts in arrays by row."""

    def __init__(self, pages: Iterable[Mapping[str, int]], without: Collection[str] = ()) -> None:
        """``pages`` have the size of each object in the folder of packs."""
        raw = bytearray()
        for page in pages:
            sizes = {name: n for name, n in page.items() if name not in without}
            raw += _rows_of(sizes).tobytes()
        self._rows = np.frombuffer(raw, _WHOLE_ROW)
        self._rows.sort()
        self.sizes: NDArray[np.uint32] = self._rows.view(_ROW)["nbytes"]

    def __len__(self) -> int:
        return len(self._rows)

    def rows_of(self, entries: Entries) -> NDArray[np.intp]:
        """Return the row of each entry's pack; -1 if it is missing, or has another size."""
        wanted = np.empty(len(entries), _ROW)
        wanted["start"], wanted["nbytes"] = (
            entries["pack"].astype(_ROW["start"]),
            entries["pack_bytes"],
        )
        return self._search(wanted.view(_WHOLE_ROW))

    def has(self, name: str, nbytes: int) -> bool:
        """Return whether a pack is there with this size."""
        return bool((self._search(_rows_of({name: nbytes})) >= 0).any())

    def _search(self, wanted: NDArray[np.bytes_]) -> NDArray[np.intp]:
        rows = self._rows.searchsorted(wanted)
        return np.where(self._rows.searchsorted(wanted, "right") > rows, rows, -1)


def _rows_of(sizes: Mapping[str, int]) -> NDArray[np.bytes_]:
    rows = [
        (bytes.fromhex(name)[:_KEPT_BYTES], min(nbytes, _MOST_BYTES))
        for name, nbytes in sizes.items()
        if PACK_NAME.fullmatch(name)
    ]
    return np.array(rows, _ROW).view(_WHOLE_ROW)
