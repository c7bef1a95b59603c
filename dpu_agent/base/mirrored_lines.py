"""A file of JSON lines with checksums, of which each of several directories has a mirror.

Adding a line costs the same however many there are. A crash may cut the last line, so a reader
leaves out those that are not sound.
"""

from __future__ import annotations

import json
import os
import zlib
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from dpu_agent.base.durable_files import write_durably
from dpu_agent.base.mirrored_file import MAX_FILE_BYTES, Mirrors


class MirroredLines(Mirrors):
    """Any thread may call. Nothing is written before ``clear``."""

    def __init__(self, name: str, folders: Iterable[str]) -> None:
        super().__init__(name, folders)
        self._content: bytearray | None = None

    def read(self, paths: Sequence[Path]) -> Iterator[Any]:
        """Yield the sound lines of these mirrors."""
        for path in paths:
            for line in (_bytes_of(path) or b"").splitlines():
                if line == _line_of(text := line.partition(b" ")[2]):
                    yield json.loads(text)

    def clear(self) -> None:
        """Replace all mirrors by empty ones."""
        with self._lock:
            self._content = bytearray()
            for path in self.paths:
                self._write_mirror(path)

    def append(self, value: object) -> None:
        """Add a line durably. A mirror that is behind gets all lines."""
        line = _line_of(json.dumps(value).encode()) + b"\n"
        with self._lock:
            assert self._content is not None
            self._content += line
            for path in self.paths:
                if path in self._failed or not self._try(partial(_append, line), path):
                    self._write_mirror(path)

    def _differs(self, path: Path) -> bool:
        return self._content is not None and _bytes_of(path) != bytes(self._content)

    def _write_mirror(self, path: Path) -> bool:
        if self._content is None:
            return True
        return self._try(partial(write_durably, content=bytes(self._content)), path)


def _line_of(text: bytes) -> bytes:
    return b"%08x %s" % (zlib.crc32(text), text)


def _bytes_of(path: Path) -> bytes | None:
    with suppress(OSError), path.open("rb") as file:
        return file.read(min(path.stat().st_size, MAX_FILE_BYTES))
    return None


def _append(line: bytes, path: Path) -> None:
    with path.open("r+b") as file:
        file.seek(0, os.SEEK_END)
        file.write(line)
        file.flush()
        os.fsync(file.fileno())
