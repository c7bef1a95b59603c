"""A small JSON file with a checksum, of which each of several directories has a mirror.

A reader takes the sound mirrors. A write replaces all of them, and so repairs the others.
"""

from __future__ import annotations

import asyncio
import json
import logging
import os
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import Any, NamedTuple, Protocol

from dpu_agent.base.durable_files import write_durably
from kvlane.errors import StorageFormatError

MAX_FILE_BYTES = 256 << 20
_RETRY_S = 5.0
_MALFORMED = (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError)

_log = logging.getLogger(__name__)


class FileFormat(NamedTuple):
    """The name and the versions of one mirrored file."""

    name: str
    version: int
    first_with_checksum: int


class Repairable(Protocol):
    """Files with mirrors, as the scrub, the rebuild and the retries see them."""

    def scrub(self, lost: Collection[Path] = ()) -> int:
        """Replace and count the mirrors that differ, except in ``lost`` directories."""

    def add_folder(self, folder: Path) -> None:
        """Put the mirrors into a rebuilt directory, or raise ``OSError``."""

    def retry(self) -> None:
        """Write the mirrors that are behind."""

    def failures(self) -> list[str]:
        """Name the mirrors whose last write has failed."""

    @property
    def is_behind(self) -> bool:
        """Whether ``retry`` has work."""


class Mirrors(ABC):
    """The mirrors of one file, and their repair. A subclass has the format."""

    def __init__(self, name: str, folders: Iterable[str | Path]) -> None:
        self._name = name
        self.paths = [Path(folder, name) for folder in folders if folder]
        self._lock = threading.Lock()
        self._failed: dict[Path, OSError] = {}

    def scrub(self, lost: Collection[Path] = ()) -> int:
        """Replace and count the mirrors that differ, except in ``lost`` directories."""
        with self._lock:
            paths = [path for path in self.paths if path.parent not in lost]
            return sum(self._write_mirror(path) for path in paths if self._differs(path))

    def add_folder(self, folder: Path) -> None:
        """Put a mirror into a rebuilt directory and keep it current, or raise ``OSError``."""
        with self._lock:
            if (path := folder / self._name) not in self.paths:
                self.paths.append(path)
            if not self._write_mirror(path):
                raise self._failed[path]

    def retry(self) -> None:
        """Write the mirrors whose last write has failed."""
        with self._lock:
            for path in [each for each in self._failed if os.path.isdir(each.parent)]:
                self._write_mirror(path)

    def failures(self) -> list[str]:
        """Name the mirrors that are behind. A directory that is gone has its own condition."""
        failed = self._failed.copy().items()
        return [
            f"{path} cannot be written ({error.strerror})"
            for path, error in failed
            if not isinstance(error, FileNotFoundError)
        ]

    def failure_at(self, path: Path) -> OSError | None:
        """Return the error of one mirror's last write."""
        return self._failed.get(path)

    @property
    def is_behind(self) -> bool:
        """Whether ``retry`` has work."""
        return bool(self._failed)

    def _try(self, write: Callable[[Path], None], path: Path) -> bool:
        """Write one mirror, and note whether it is behind."""
        try:
            write(path)
        except OSError as error:
            self._failed[path] = error
            return False
        self._failed.pop(path, None)
        return True

    @abstractmethod
    def _differs(self, path: Path) -> bool:
        """Return whether a mirror is missing, damaged or behind."""

    @abstractmethod
    def _write_mirror(self, path: Path) -> bool:
        """Give one mirror the present content through ``_try``."""


class MirroredFile[T](Mirrors):
    """Reads and writes the mirrors of a JSON file. Any thread may call."""

    def __init__(
        self, form: FileFormat, folders: Iterable[str], parse: Callable[[dict[str, Any]], T]
    ) -> None:
        """``parse`` reads a document of any known version, and raises for a malformed one."""
        super().__init__(form.name, folders)
        self._form, self._parse = form, parse
        self._text: str | None = None
        """The content that each mirror should have."""

    def read(self, paths: Sequence[Path] | None = None) -> list[T]:
        """Do as ``read_sound``, by default with all mirrors. One of a newer release raises too."""
        chosen = self.paths if paths is None else paths
        return read_sound(chosen, lambda path: self._parse(self._checked(path)))

    def write(self, content: Mapping[str, object]) -> bool:
        """Replace all mirrors, and return whether some mirror has the content durably."""
        document = json.loads(json.dumps({"format": self._form.version, **content}))
        with self._lock:
            self._text = json.dumps(document | {"sha256": _checksum_of(document)}) + "\n"
            return sum(map(self._write_mirror, self.paths)) > 0

    def remove(self) -> None:
        """Remove all mirrors."""
        with self._lock:
            self._text = None
            for path in self.paths:
                self._write_mirror(path)

    def _checked(self, path: Path) -> dict[str, Any]:
        document: dict[str, Any] = json.loads(head_of(path))
        checksum, version = document.pop("sha256", None), document["format"]
        if checksum is None and version in range(1, self._form.first_with_checksum):
            return document
        if checksum != _checksum_of(document):
            raise ValueError("the checksum differs")
        if version > self._form.version:
            raise StorageFormatError(f"{path} is of a newer release")
        return document

    def _differs(self, path: Path) -> bool:
        return self._text is not None and not has_content(path, self._text.encode())

    def _write_mirror(self, path: Path) -> bool:
        if (text := self._text) is None:
            return self._try(partial(Path.unlink, missing_ok=True), path)
        return self._try(partial(write_durably, content=text), path)


class MirroredFiles:
    """All mirrored files of an agent."""

    def __init__(self) -> None:
        self.each: list[Repairable] = []

    async def keep_retrying(self) -> None:
        """Write the mirrors that are behind, for ever."""
        while True:
            await asyncio.sleep(_RETRY_S)
            for file in self.each:
                if file.is_behind:
                    await asyncio.to_thread(file.retry)

    def causes(self) -> dict[str, str]:
        """Return the condition while a mirror is behind."""
        failures = [failure for file in self.each for failure in file.failures()]
        return {"mirror_missing": failures[0]} if failures else {}


def read_sound[T](paths: Iterable[Path], read: Callable[[Path], T]) -> list[T]:
    """Return the contents of the sound mirrors, and warn of the others that exist.

    Raise ``StorageFormatError``, which has no remedy, if mirrors exist and none is sound.
    """
    sound, faults = [], []
    for path in paths:
        try:
            sound.append(read(path))
        except FileNotFoundError:
            continue
        except OSError as error:
            faults.append(f"{path} is unreadable ({error.strerror})")
        except _MALFORMED:
            faults.append(f"{path} is damaged")
    if faults and not sound:
        raise StorageFormatError(faults[0])
    for fault in faults:
        _log.warning("%s, so its mirrors are used; check the disk", fault)
    return sound


def has_content(path: Path, content: bytes | bytearray) -> bool:
    """Return whether a mirror can be read, and has these bytes."""
    try:
        return head_of(path) == content
    except OSError:
        return False


def head_of(path: Path) -> bytes:
    """Read a mirror, up to the limit."""
    with path.open("rb") as file:
        return file.read(min(path.stat().st_size, MAX_FILE_BYTES))


def _checksum_of(document: Mapping[str, object]) -> str:
    return sha256(json.dumps(document, sort_keys=True).encode()).hexdigest()
