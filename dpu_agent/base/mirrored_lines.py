"""A file of JSON lines with checksums, of which each of several directories has a mirror.

Adding a line costs the same however many there are. A crash may cut the last line, so a reader
leaves out those that are not sound.
"""

from __future__ import annotations

import json
import logging
import os
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from dpu_agent.base.durable_files import write_durably
from dpu_agent.base.mirrored_file import Mirrors, has_content, head_of, read_sound
from kvlane.errors import StorageError, StorageFormatError

_log = logging.getLogger(__name__)


class MirroredLines(Mirrors):
    """Any thread may call. Nothing is written before ``replace``."""

    def __init__(self, name: str, folders: Iterable[str]) -> None:
        super().__init__(name, folders)
        self._head = f"kvlane {Path(name).stem} 1\n".encode()
        self._content: bytearray | None = None
        self.saves = 0
        """Counts the writes after which some mirror had all lines."""

    def values_in(self, paths: Sequence[Path]) -> list[Any]:
        """Return the sound lines of these mirrors; raise if some exist and none can be read."""
        try:
            return [value for values in read_sound(paths, self._values_of) for value in values]
        except StorageFormatError as error:
            raise StorageError(
                f"{error}, and has no readable mirror; check its owner and the disk, or give its "
                f"content up by removing it from all directories"
            ) from None

    def _values_of(self, path: Path) -> list[Any]:
        lines = head_of(path)[len(self._head) :].split(b"\n")
        texts = [text for line in lines if line == _line_of(text := line.partition(b" ")[2])]
        if len(texts) < len(lines) - 1:
            _log.warning("%s is damaged, so it may lack lines; check the disk", path)
        return [*map(json.loads, texts)]

    def replace(self, values: Iterable[object]) -> None:
        """Take other lines, which the mirrors get at the next ``scrub`` or ``append``."""
        with self._lock:
            self._content = bytearray(self._head + b"".join(map(_encoded, values)))

    def append(self, value: object) -> int:
        """Add a line durably. Return a number that ``saves`` exceeds once a mirror has the line."""
        line = _encoded(value)
        with self._lock:
            assert self._content is not None
            self._content += line
            former = self.saves
            for path in self.paths:
                if path not in self._failed:
                    self.saves += self._try(partial(self._add, line), path)
            return former

    def _add(self, line: bytes, path: Path) -> None:
        assert self._content is not None
        with suppress(FileNotFoundError), path.open("r+b") as file:
            if file.seek(0, os.SEEK_END) == len(self._content) - len(line):
                file.write(line)
                file.flush()
                os.fdatasync(file.fileno())
                return
        write_durably(path, bytes(self._content))

    def _differs(self, path: Path) -> bool:
        return self._content is not None and not has_content(path, self._content)

    def _write_mirror(self, path: Path) -> bool:
        if self._content is None:
            return True
        is_written = self._try(partial(write_durably, content=bytes(self._content)), path)
        self.saves += is_written
        return is_written


def _encoded(value: object) -> bytes:
    return _line_of(json.dumps(value).encode()) + b"\n"


def _line_of(text: bytes) -> bytes:
    return b"%08x %s" % (zlib.crc32(text), text)
