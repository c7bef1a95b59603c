"""The NVMe namespaces whose values an agent may have. Values outlast the settings.

Invariants:
- The rows that are written are distinct, and at most ``_KEPT_ROWS``. Until the first ``add``, each
  mirror contributes its own.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Any, NamedTuple

from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from dpu_agent.cluster.protocol.deletions.value_marks import ValueMarks
from dpu_agent.cluster.protocol.limits import MAX_VALUE_MARKS
from dpu_agent.nvmeof.values.keys import KeyMap
from kvlane.errors import StorageFormatError

_FORMAT = FileFormat("nvme-namespaces.json", version=2, first_with_checksum=1)
_KEPT_ROWS = MAX_VALUE_MARKS // 2
_log = logging.getLogger(__name__)


class _Saved(NamedTuple):
    rows: list[bytes]
    has_gaps: bool


def marks_of_names(names: Iterable[str]) -> bytes:
    """Return the rows of marks of some namespaces."""
    return b"".join(KeyMap(each).marks.raw for each in names)


class KnownNamespaces:
    """Keeps the marks of the served namespaces, and of those in restored backups."""

    def __init__(self, folders: Iterable[str] = ()) -> None:
        self.file = MirroredFile(_FORMAT, folders, _parse)
        try:
            mirrors = self.file.read()
        except StorageFormatError as error:
            _log.warning("%s, so restores compare the form of keys; check the disk", error)
            mirrors = [_Saved([], has_gaps=True)]
        self._rows = [row for each in mirrors for row in each.rows]
        self.has_gaps = any(each.has_gaps for each in mirrors)
        """True once marks were lost, through damage or beyond the limit."""

    def _assert_invariants(self) -> None:
        rows = self._rows
        assert len(rows) <= _KEPT_ROWS
        assert len(set(rows)) == len(rows)

    @property
    def marks(self) -> bytes:
        """All rows of marks."""
        return b"".join(self._rows)

    def add(self, marks: bytes) -> None:
        """Add rows of marks, and write the file. Beyond the limit, the oldest ones go."""
        rows = list(dict.fromkeys([*ValueMarks(marks).rows(), *self._rows]))
        self._rows = rows[:_KEPT_ROWS]
        self.has_gaps |= len(rows) > _KEPT_ROWS
        self._assert_invariants()
        if rows or self.has_gaps:
            self.file.write({"marks": [row.hex() for row in self._rows], "has_gaps": self.has_gaps})


def _parse(saved: dict[str, Any]) -> _Saved:
    if saved["format"] == 1:
        return _Saved(ValueMarks(marks_of_names(saved["namespaces"])).rows(), has_gaps=False)
    return _Saved([bytes.fromhex(row) for row in saved["marks"]], bool(saved["has_gaps"]))
