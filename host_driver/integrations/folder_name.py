"""The name of the local folders that an engine has loaded: a digest of all their bytes.

Files are hashed beside or after the load, so a digest counts only if the file still has the bytes
of the engine's start. Otherwise the name is random, and the engine shares no blocks.

A download of the hub is named by its commit, once its blobs prove to be the published ones.
"""

from __future__ import annotations

import logging
import os
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b
from itertools import filterfalse
from pathlib import Path

from host_driver.integrations.downloads import has_replaced_weights, shaping_files, weight_blobs
from host_driver.integrations.file_digests import (
    digests_of,
    has_reliable_times,
    hash_file,
    record_once,
    remembered,
)
from host_driver.integrations.file_history import Record, Stamp, records_of
from host_driver.integrations.naming import weight_files
from host_driver.integrations.write_watch import WriteWatch

BY_FILES = "files"
"""A namespace's version of the weights, if the folders' name is in each key."""
_NAME_BYTES = 16
_SAMPLES = 512
_SAMPLE_BYTES = 4096
_START_WAIT_S = 5.0
"""The wait for the name, so that a small or remembered model shares from its first request."""

_logger = logging.getLogger(__name__)


class _Note:
    """The state of an engine's files before their load."""

    def __init__(self, folders: Sequence[Path], downloads: Sequence[Path]) -> None:
        self.files = {folder: _model_files(folder) for folder in folders}
        self.stamps = {path: Stamp.of(path) for files in self.files.values() for path in files}
        self.stamps |= {blob: Stamp.of(blob) for each in downloads for blob in weight_blobs(each)}
        self._watch = WriteWatch(self.stamps)

    def proves(self, path: Path, hashed: Record, began_ns: int) -> bool:
        """Whether a file had the hashed bytes when it was noted."""
        noted = self.stamps[path]
        if hashed.stamp == noted:
            return has_reliable_times(path) or not self._watch.has_seen_writer(noted)
        if earlier := remembered(path, noted, began_ns):
            return earlier.digest == hashed.digest
        is_same_inode = (hashed.stamp.device, hashed.stamp.inode) == (noted.device, noted.inode)
        return is_same_inode and self._watch.proves_unwritten(path, noted)


_notes: dict[int, _Note] = {}
"""The note of this process's latest engine, by the time of its start."""


class FolderName:
    """Hashes folders in the background, for an engine that has read them after ``began_ns``."""

    def __init__(
        self, folders: Sequence[Path], began_ns: int, downloads: Sequence[Path] = ()
    ) -> None:
        """A snapshot among ``downloads`` counts as a folder if it lacks the published weights."""
        downloads = [each for each in downloads if each not in folders and weight_files(each)]
        hashed = [*folders, *downloads]
        self.value: bytes | None = None if hashed else b""
        """The name; None until it is known, and empty without folders."""
        self._note, self._began_ns = _notes.get(began_ns), began_ns
        if hashed:
            thread = threading.Thread(
                target=self._find, args=(folders, downloads), name="kvlane-hash", daemon=True
            )
            thread.start()
            thread.join(_START_WAIT_S)
        if self.value is None:
            _logger.warning("kvlane: this engine shares blocks once it has hashed %s", hashed[0])

    def _find(self, folders: Sequence[Path], downloads: Sequence[Path]) -> None:
        try:
            folders = [*folders, *filterfalse(self._is_published, downloads)]
            listed = [_loaded_digests(folder, self._began_ns, self._note) for folder in folders]
            name = blake2b(ascii(listed).encode(), digest_size=_NAME_BYTES).digest()
            self.value = name if listed else b""
        except OSError as error:
            _logger.warning("kvlane: %s, so this engine shares no blocks; restart it", error)
            self.value = os.urandom(_NAME_BYTES)

    def _is_published(self, download: Path) -> bool:
        """Whether the engine has loaded the weights that a snapshot's commit names."""
        if has_replaced_weights(download):
            return False
        note, began_ns = self._note, self._began_ns
        return all(
            record.digest == blob.name
            # A blob that was not noted has been downloaded during this start.
            and (not note or blob not in note.stamps or note.proves(blob, record, began_ns))
            for blob, record in digests_of(weight_blobs(download), began_ns).items()
        )


def sample_of(folder: Path) -> str:
    """Hash a model's small files, and places all over its weights. That is quick at any size.

    It gives the fine-tunes of a model a namespace each, but only ``FolderName`` proves equality.
    """
    weights, hasher = weight_files(folder), blake2b(digest_size=_NAME_BYTES)
    for path in sorted(shaping_files(folder)):
        with suppress(OSError):  # an engine needs no file that it cannot read
            hasher.update(hash_file(path).encode())
    for path in weights:
        with suppress(OSError), path.open("rb", buffering=0) as file:
            nbytes, count = path.stat().st_size, max(_SAMPLES // len(weights), 2)
            for number in range(count):
                hasher.update(os.pread(file.fileno(), _SAMPLE_BYTES, nbytes * number // count))
    return hasher.hexdigest()


def note_before_load(
    folders: Sequence[Path], began_ns: int, downloads: Sequence[Path] = ()
) -> None:
    """Note the files that an engine is about to load, and begin to hash them.

    The first note of a start counts, in this process and in those that it forks.
    """
    if not (folders or downloads) or began_ns in _notes:
        return
    _notes.clear()
    record_shaping_files(folders, began_ns)
    with suppress(OSError):  # FolderName reports it
        note = _Note(folders, downloads)
        _notes[began_ns] = note
        threading.Thread(
            target=_hash_ahead, args=(list(note.stamps), began_ns), name="kvlane-hash", daemon=True
        ).start()


def record_shaping_files(folders: Sequence[Path], began_ns: int) -> None:
    """Hash the small files, which an engine may read before it spawns the naming process."""
    with suppress(OSError):
        for folder in folders:
            for path in shaping_files(folder):
                record_once(path, began_ns)


def _hash_ahead(files: Sequence[Path], began_ns: int) -> None:
    with suppress(OSError):
        digests_of(files, began_ns)


def _model_files(folder: Path) -> list[Path]:
    if folder.is_file():
        return [folder]
    others = [*folder.glob("*.index.json"), *folder.glob("adapter_config.json")]
    return sorted({*weight_files(folder), *shaping_files(folder), *others})


def _loaded_digests(folder: Path, began_ns: int, note: _Note | None) -> list[tuple[str, str]]:
    if not folder.exists():
        raise OSError(f"{folder} was removed while the engine started")
    files = _model_files(folder)
    if note and note.files.get(folder, files) != files:
        raise OSError(f"{folder} has gained or lost files while the engine started")
    records = digests_of(files, began_ns)
    for path, record in records.items():
        if not _is_as_loaded(path, record, began_ns, note):
            cause = "nothing proves its bytes equal" if note else "kvlane's plugin had not noted it"
            raise OSError(f"{path} may have changed while the engine started, and {cause}")
    return sorted((path.name, record.digest) for path, record in records.items())


def _is_as_loaded(path: Path, hashed: Record, began_ns: int, note: _Note | None) -> bool:
    """Whether a file had the hashed bytes when the engine loaded it."""
    parts = {part for end in (path.absolute(), path.resolve()) for part in (end, *end.parents)}
    if any(part.is_symlink() and part.lstat().st_mtime_ns > began_ns for part in parts):
        return False
    if note and path in note.stamps:
        now_ns = time.time_ns()  # another host's clock may have dated a record
        seen = {each.digest for each in records_of(path) if began_ns <= each.seen_ns <= now_ns}
        return seen <= {hashed.digest} and note.proves(path, hashed, began_ns)
    # Without a note, ``cp -p`` looks like ``chmod``, and a rollback like ``touch``.
    may_be_moved = any(_may_be_moved(part, began_ns) for part in parts)
    return hashed.stamp.ctime_ns <= began_ns and not may_be_moved


def _may_be_moved(path: Path, began_ns: int) -> bool:
    """Whether the times fit a rename, which sets an entry's ctime and its directory's mtime."""
    own = path.lstat()
    if own.st_ctime_ns <= began_ns or own.st_ctime_ns == own.st_mtime_ns or os.path.ismount(path):
        return False
    return path.parent.stat().st_mtime_ns > began_ns
