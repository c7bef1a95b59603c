"""The witness of a log without parity, which shows that a segment is gone, zeroed or rolled back.

Each superblock has a higher revision than the last one of its file, so the sum of the revisions of
all files only rises. Every directory has that sum in ``segments.revisions``.

No later batch says that the last one of an open segment was synced, so its damage would pass as a
torn write. ``segments.synced-0`` and ``-1`` have the synced ends of a directory's two appenders.
"""

from __future__ import annotations

import logging
import os
import threading
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from dpu_agent.base import witness_file
from dpu_agent.segments import layout
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES, SegmentState, Superblock
from dpu_agent.segments.volume import segment_files, set_aside_files
from kvlane.errors import StorageError, StorageFormatError

FILE = "segments.revisions"
CONSENT = "accept-loss"
"""The operator creates this file in a directory, so that a log starts in spite of a loss."""
_SYNCED = "segments.synced-0", "segments.synced-1"
_ACCEPTED = "accepted-damage-"
"""An empty file, named after a segment's incarnation and its damaged pages, keeps that consent."""
_SPENT = "accepted-aside-"
"""An empty file, named after one that was renamed as damaged, shows that its consent is spent."""
_PAGE_BITS = 32
_log = logging.getLogger(__name__)


SegmentName = tuple[int, int]
"""An incarnation, and the revision of its superblock."""


class Revisions(NamedTuple):
    """The revisions that the head of one file shows."""

    found: int
    forgiven: int = 0
    """1 if the next superblock of an open segment may be damaged, which loses no record."""

    @classmethod
    def of(cls, current: Superblock | None, head: bytes, *, is_readable: bool = True) -> Revisions:
        """Judge a file's first two pages, and the current superblock among them."""
        if current is None:
            return cls(0)
        other = head[PAGE_BYTES - current.page :][:PAGE_BYTES]
        is_damaged = not is_readable or (any(other) and layout.revision_of(other) < 0)
        return cls(current.revision, int(is_damaged and current.state is SegmentState.OPEN))


class RevisionWitness:
    """Any thread may call."""

    def __init__(self, directories: Sequence[Path], record_loss: Callable[[], None]) -> None:
        """``record_loss`` makes a loss durable, or raises."""
        self._directories, self._record_loss = directories, record_loss
        self._synced_files = [[each / name for name in _SYNCED] for each in directories]
        self._lock = threading.Lock()
        self._total = 0

    def begin(self, heads: Sequence[Revisions], damaged: Mapping[int, int]) -> bool:
        """Compare the files of a log that is being opened, and return whether some are lost.

        ``damaged`` counts the pages of lost batch headers by incarnation. Raise ``StorageError``
        if deleted blocks could come back, and nobody has accepted that.
        """
        if is_lost := _lacks(_noted_in(self._directories), heads):
            _require_consent(self._directories, heads)
            _log.warning("segment files are lost, and their blocks are misses; restore a backup")
            self._record_loss()
        self._require_accepted(damaged)
        self.add(sum(each.found for each in heads))
        spend_consent(self._directories)
        for directory in self._directories:
            with suppress(OSError):
                _spend_consents(directory)
        return is_lost

    def _require_accepted(self, damaged: Mapping[int, int]) -> None:
        kept = {
            path.name: path for each in self._directories for path in each.glob(f"{_ACCEPTED}*")
        }
        for incarnation, pages in damaged.items():
            name = f"{_ACCEPTED}{incarnation}-{pages}"
            if kept.pop(name, None) or kept.pop(f"{_ACCEPTED}{incarnation}", None):
                continue
            if not has_consent(self._directories):
                raise _refusal(self._directories, "have damaged batch headers; restore the files")
            self._record_loss()
            (self._directories[0] / name).touch()
        for path in kept.values():
            path.unlink()

    def note_emptied(self, incarnation: int) -> None:
        """Accept all damage of a segment whose needed records lie elsewhere by now."""
        with suppress(OSError):
            (self._directories[0] / f"{_ACCEPTED}{incarnation}").touch()

    def note_synced(self, directory: int, appender: int, segment: SegmentName, end: int) -> None:
        """Note how far an open segment is synced."""
        number = _mark_of(segment) << _PAGE_BITS | end // PAGE_BYTES
        witness_file.note(self._synced_files[directory][appender], number)

    def synced_end(self, directory: int, segment: SegmentName) -> int:
        """Return the last such note, or 0."""
        for path in self._synced_files[directory]:
            mark, pages = divmod(witness_file.noted(path), 1 << _PAGE_BITS)
            if pages and mark == _mark_of(segment):
                return pages * PAGE_BYTES
        return 0

    def forget_synced(self) -> None:
        """Remove the notes once the superblocks have them, since a new log may repeat a name."""
        for path in chain.from_iterable(self._synced_files):
            with suppress(OSError):
                path.unlink()

    def add(self, revisions: int) -> None:
        """Count superblocks, once they are synced."""
        with self._lock:
            self._total += revisions
            for directory in self._directories:
                witness_file.note(directory / FILE, self._total)


def has_consent(directories: Iterable[Path]) -> bool:
    """Return whether the operator has accepted a loss for the next start."""
    return any(os.path.exists(each / CONSENT) for each in directories)


def spend_consent(directories: Iterable[Path]) -> None:
    """End that consent."""
    for directory in directories:
        with suppress(OSError):
            (directory / CONSENT).unlink(missing_ok=True)


def lacks_segments(directories: Sequence[Path]) -> bool:
    """Read all superblocks, and return whether some are lost. The log may be open."""
    noted = _noted_in(directories)  # first, because an open log adds revisions
    return _lacks(noted, _heads_in(directories))


def require_segments(directories: Sequence[Path]) -> None:
    """Raise the error with which the witness would refuse an opening. This writes nothing."""
    if lacks_segments(directories):
        _require_consent(directories, _heads_in(directories))


def _noted_in(directories: Iterable[Path]) -> int:
    return max((witness_file.noted(each / FILE) for each in directories), default=0)


def _lacks(noted: int, heads: Iterable[Revisions]) -> bool:
    return sum(each.found + each.forgiven for each in heads) < noted


def _require_consent(directories: Sequence[Path], heads: Iterable[Revisions]) -> None:
    """Renaming a damaged file is consent for one start. Without records, nothing can return."""
    is_renamed = any(not all(map(Path.exists, _marks_of_set_aside(each))) for each in directories)
    if not (is_renamed or has_consent(directories)) and any(each.found for each in heads):
        raise _refusal(
            directories, "are missing, overwritten or older than they were; put them back"
        )


def _marks_of_set_aside(directory: Path) -> set[Path]:
    return {directory / f"{_SPENT}{path.name}" for path in set_aside_files(directory)}


def _spend_consents(directory: Path) -> None:
    wanted, present = _marks_of_set_aside(directory), set(directory.glob(f"{_SPENT}*"))
    for mark in wanted - present:
        mark.touch()
    for mark in present - wanted:
        mark.unlink()


def _refusal(directories: Sequence[Path], fault: str) -> StorageError:
    return StorageError(
        f"segment files in {', '.join(map(str, directories))} {fault}, or run `touch "
        f"{directories[0] / CONSENT}`: then their lost blocks are misses, and blocks that those "
        f"deleted or replaced come back"
    )


def _mark_of(segment: SegmentName) -> int:
    return zlib.crc32(repr(segment).encode())


def _heads_in(directories: Iterable[Path]) -> list[Revisions]:
    heads = []
    for path in (path for each in directories for path in segment_files(each)):
        with suppress(OSError, StorageFormatError), path.open("rb") as file:
            head = file.read(FIRST_BATCH).ljust(FIRST_BATCH, b"\0")
            heads.append(Revisions.of(layout.current_superblock(head), head))
    return heads
