"""The witness of a log without parity, which shows that a segment is gone, zeroed or rolled back.

Each superblock has a higher revision than the last one of its file, so the sum of the revisions of
all files only rises. Every directory has that sum in ``segments.revisions``.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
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
_log = logging.getLogger(__name__)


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
        self._lock = threading.Lock()
        self._total = 0

    def begin(self, heads: Sequence[Revisions]) -> bool:
        """Compare the files of a log that is being opened, and return whether some are lost.

        Raise ``StorageError`` if deleted blocks could come back, and nobody has accepted that.
        """
        if is_lost := _lacks(_noted_in(self._directories), heads):
            _require_consent(self._directories, heads)
            _log.warning("segment files are lost, and their blocks are misses; restore a backup")
            self._record_loss()
        self.add(sum(each.found for each in heads))
        for directory in self._directories:
            with suppress(OSError):
                (directory / CONSENT).unlink()
        return is_lost

    def add(self, revisions: int) -> None:
        """Count superblocks, once they are synced."""
        with self._lock:
            self._total += revisions
            for directory in self._directories:
                witness_file.note(directory / FILE, self._total)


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
    """Renaming a damaged file is consent too, and in a log without records nothing can return."""
    has_consent = any((each / CONSENT).exists() or set_aside_files(each) for each in directories)
    if not has_consent and any(each.found for each in heads):
        raise StorageError(
            f"segment files in {', '.join(map(str, directories))} are missing, overwritten or "
            f"older than they were; put them back, or run `touch {directories[0] / CONSENT}`: "
            f"then their blocks are lost, and blocks that they deleted or replaced come back"
        )


def _heads_in(directories: Iterable[Path]) -> list[Revisions]:
    heads = []
    for path in (path for each in directories for path in segment_files(each)):
        with suppress(OSError, StorageFormatError), path.open("rb") as file:
            head = file.read(FIRST_BATCH).ljust(FIRST_BATCH, b"\0")
            heads.append(Revisions.of(layout.current_superblock(head), head))
    return heads
