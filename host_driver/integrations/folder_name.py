"""The name of the local folders that an engine has loaded: a digest of all their bytes.

Files are hashed beside or after the load, so a digest counts only if the file still has the bytes
of the engine's start. Otherwise the name is random, and the engine shares no blocks.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path

from host_driver.integrations.downloads import shaping_files
from host_driver.integrations.file_digests import digests_of
from host_driver.integrations.file_history import Record, Stamp, add_record, records_of
from host_driver.integrations.naming import weight_files

BY_FILES = "files"
"""A namespace's version of the weights, if the folders' name is in each key."""
NOTED_VARIABLE = "KVLANE_NOTED_FOLDERS"
"""Tells an engine's processes on this host which folders it has recorded before the load."""
_NAME_BYTES = 16
_START_WAIT_S = 5.0
"""The wait for the name, so that a small or remembered model shares from its first request."""

_logger = logging.getLogger(__name__)


class FolderName:
    """Hashes folders in the background, for an engine that has read them after ``began_ns``."""

    def __init__(self, folders: Sequence[Path], began_ns: int) -> None:
        self.value: bytes | None = None if folders else b""
        """The name; None until it is known, and empty without folders."""
        if folders:
            thread = threading.Thread(
                target=self._find, args=(folders, began_ns), name="kvlane-hash", daemon=True
            )
            thread.start()
            thread.join(_START_WAIT_S)
        if self.value is None:
            _logger.warning("kvlane: this engine shares blocks once it has hashed %s", folders[0])

    def _find(self, folders: Sequence[Path], began_ns: int) -> None:
        try:
            listed = [_loaded_digests(folder, began_ns) for folder in folders]
            self.value = blake2b(ascii(listed).encode(), digest_size=_NAME_BYTES).digest()
        except OSError as error:
            _logger.warning("kvlane: %s, so this engine shares no blocks; restart it", error)
            self.value = os.urandom(_NAME_BYTES)


def note_before_load(folders: Sequence[Path]) -> None:
    """Record the state of the files that an engine is about to load, and begin to hash them."""
    with suppress(OSError):  # FolderName reports it
        files = [path for folder in folders for path in _model_files(folder)]
        for path in files:
            stamp = Stamp.of(path)
            records = records_of(path)
            if not records or records[0].stamp != stamp:
                add_record(path, Record(time.time_ns(), stamp))
        os.environ[NOTED_VARIABLE] = "\n".join(map(str, folders))
        threading.Thread(target=_hash_ahead, args=(files,), name="kvlane-hash", daemon=True).start()


def _hash_ahead(files: Sequence[Path]) -> None:
    with suppress(OSError):
        digests_of(files, time.time_ns())


def _model_files(folder: Path) -> list[Path]:
    if folder.is_file():
        return [folder]
    others = [*folder.glob("*.index.json"), *folder.glob("adapter_config.json")]
    return sorted({*weight_files(folder), *shaping_files(folder), *others})


def _loaded_digests(folder: Path, began_ns: int) -> list[tuple[str, str]]:
    if not folder.exists():
        raise OSError(f"{folder} was removed while the engine started")
    records = digests_of(_model_files(folder), began_ns)
    is_noted = str(folder) in os.environ.get(NOTED_VARIABLE, "").split("\n")
    for path, record in records.items():
        if not _is_as_loaded(path, record, began_ns, is_noted=is_noted):
            raise OSError(f"{path} may have changed while the engine started")
    return sorted((path.name, record.digest) for path, record in records.items())


def _is_as_loaded(path: Path, hashed: Record, began_ns: int, *, is_noted: bool) -> bool:
    """Whether a file had the hashed bytes when the engine started."""
    parts = {part for end in (path.absolute(), path.resolve()) for part in (end, *end.parents)}
    if any(part.is_symlink() and part.lstat().st_mtime_ns > began_ns for part in parts):
        return False
    may_be_moved = any(_may_be_moved(part, began_ns) for part in parts)
    if hashed.stamp.ctime_ns <= began_ns and not may_be_moved:
        return True
    records = records_of(path)
    before = next((record.stamp for record in records if record.seen_ns <= began_ns), None)
    if before is None or not is_noted:
        return False  # ``cp -p`` would look like ``chmod``, and a rollback like ``touch``
    # The digest nearest to the start decides; it may be ``hashed`` itself.
    alike = [each for each in (*records, hashed) if each.stamp.equals_but_for_ctime(before)]
    alike.sort(key=lambda each: (each.stamp != before, each.seen_ns > began_ns))
    return next((each.digest for each in alike if each.digest), None) == hashed.digest


def _may_be_moved(path: Path, began_ns: int) -> bool:
    """Whether the times fit a rename, which sets an entry's ctime and its directory's mtime."""
    own = path.lstat()
    if own.st_ctime_ns <= began_ns or own.st_ctime_ns == own.st_mtime_ns or os.path.ismount(path):
        return False
    return path.parent.stat().st_mtime_ns > began_ns
