"""The NVMe namespaces whose values an agent may have. Values outlast the settings."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from dpu_agent.features.nvmeof.keys import KeyMap
from kvlane.cluster.limits import MAX_VALUE_MARKS
from kvlane.cluster.value_marks import ValueMarks
from kvlane.errors import StorageError, StorageFormatError

_FORMAT = FileFormat("nvme-namespaces.json", version=2, first_with_checksum=1)
_KEPT_ROWS = MAX_VALUE_MARKS // 2


def marks_of_names(names: Iterable[str]) -> bytes:
    """Return the rows of marks of some namespaces."""
    return b"".join(KeyMap(each).marks.raw for each in names)


class KnownNamespaces:
    """Keeps the marks of the served namespaces, and of those in restored backups."""

    def __init__(self, folders: Iterable[str] = ()) -> None:
        """Raise ``StorageError`` if the file has mirrors, and none is usable."""
        self.file = MirroredFile(_FORMAT, folders, _parse)
        try:
            self._rows = [row for mirror in self.file.read() for row in mirror]
        except StorageFormatError as error:
            raise StorageError(
                f"{error}; remove it from all directories, and serve the former NVMe namespaces "
                f"once before the next backup or restore"
            ) from None

    @property
    def marks(self) -> bytes:
        """All rows of marks."""
        return b"".join(self._rows)

    def add(self, marks: bytes) -> None:
        """Add rows of marks, and write the file. Beyond the limit, the oldest ones go."""
        self._rows = list(dict.fromkeys([*ValueMarks(marks).rows(), *self._rows]))[:_KEPT_ROWS]
        if self._rows:
            self.file.write({"marks": [row.hex() for row in self._rows]})


def _parse(saved: dict[str, Any]) -> list[bytes]:
    if saved["format"] == 1:
        return ValueMarks(marks_of_names(saved["namespaces"])).rows()
    return [bytes.fromhex(row) for row in saved["marks"]]
