"""All directories of a log with parity as one ``Volume``, and the rebuilding of lost ones."""

from __future__ import annotations

import errno
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.direct_file import SegmentFile, failure_of
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES
from dpu_agent.segments.parity.erasure import isal
from dpu_agent.segments.parity.stripe_set import StripeSet
from dpu_agent.segments.parity.striped_file import Failures, StripedFile, Stripes
from dpu_agent.segments.requests import Advance
from dpu_agent.segments.state import WANTED_FOR_FILES
from dpu_agent.segments.volume import Manifest, VolumeOpener, segment_number
from kvlane.errors import ConfigError, StorageError

_MOST_UNREADABLE_STRIPES = 1024
"""Beyond so many, a rebuild takes the device for dead, and does not go on."""


class StripedVolume:
    """The log sees one directory, whose segments are ``data`` times as long as the files."""

    def __init__(self, config: SegmentLogConfig, open_volume: VolumeOpener) -> None:
        isal()
        self.directories = self._set = StripeSet(config, open_volume)
        self._stripes = Stripes(self._set, config.read_depth + config.write_depth)
        self._file_bytes = config.segment_bytes
        self._files: dict[int, StripedFile] = {}
        self._creating, self._rebuilding = threading.Lock(), threading.Lock()
        self.name = ":".join(map(str, config.directories))

    @property
    def takes_appends(self) -> bool:
        """Whether new batches would have any parity."""
        return len(self._set.lost) < self._set.parity

    def call_before_close(self, wait: Callable[[], None]) -> None:
        """Let ``wait`` delay the closing of each file whose descriptor is no longer given out."""
        self._stripes.before_close = wait

    def sound_paths(self) -> list[Path]:
        """Return the directories that are not lost."""
        return [self._set.paths[at] for at in self._set.sound]

    def manifest(self) -> Manifest | None:
        """Return the manifest of a log in one directory, or None if the log is new."""
        return Manifest(self._set.log_id, 1) if self._set.log_id else None

    def write_manifest(self, manifest: Manifest) -> None:
        """Begin a new log."""
        self._set.log_id = manifest.log_id
        self._set.record(anew=True)

    def segments(self) -> list[int]:
        """Return the numbers that any sound directory has."""
        return sorted({n for at in self._set.sound for n in self._set.volumes[at].segments()})

    def open_segment(self, number: int) -> SegmentFile:
        """Open a segment. A directory that lacks the whole file of a used one is lost."""
        files, failures = dict[int, SegmentFile](), Failures()
        for at in self._set.sound:
            try:
                files[at] = self._set.volumes[at].open_segment(number)
            except OSError as error:
                if error.errno in WANTED_FOR_FILES:
                    raise
                failures[at] = error
        file = StripedFile(self._stripes, number, files)
        for at in file.cut_positions():
            failures[at] = _incomplete(number)
            file.detach(at)
        is_used = bool(files) and file.level_superblocks()
        if failures and not is_used:  # its creation was interrupted
            file.close()
            self.remove_segment(number)
            return self.create_segment(number, 0)
        self._set.lose(failures)
        self._files[number] = file
        return file

    def create_segment(self, number: int, nbytes: int) -> SegmentFile:  # noqa: ARG002
        """Create a file in each directory. After ``OSError`` none is left."""
        files: dict[int, SegmentFile] = {}

        def create(at: int) -> None:
            files[at] = self._set.volumes[at].create_segment(number, self._file_bytes)

        self._set.record()
        with self._creating:
            written = list(filter(self._set.is_written, list(self._set.volumes)))
            failures = self._stripes.on_each(create, written)
            file = StripedFile(self._stripes, number, files)
            try:
                for error in failures.values():
                    if error.errno in WANTED_FOR_FILES:
                        raise error
                self._set.lose(failures)
            except OSError:
                file.close()
                self.remove_segment(number)
                raise
            self._files[number] = file
        return file

    def remove_segment(self, number: int) -> None:
        """Remove the files of an unused segment."""
        for at in filter(self._set.is_written, list(self._set.volumes)):
            failure_of(self._set.volumes[at].remove_segment, number)

    def set_aside(self) -> dict[str, SegmentFile]:
        """Open the segments that the operator has renamed as damaged in the directories."""
        found: dict[str, dict[int, SegmentFile]] = {}
        for at in self._set.sound:
            for name, file in self._set.volumes[at].set_aside().items():
                found.setdefault(name, {})[at] = file
        return {n: StripedFile(self._stripes, segment_number(n), f) for n, f in found.items()}

    def name_aside(self, number: int) -> str:
        """Return an unused name for the files of a damaged segment."""
        return f"{self._set.volumes[self._set.sound[0]].name_aside(number)} in each directory"

    def room_bytes(self) -> int:
        """Return the room for data that the fullest disk allows."""
        disks: dict[int, list[int]] = {}
        for at, volume in self._set.volumes.copy().items():
            with suppress(OSError):
                if at not in self._set.lost:
                    disk = os.stat(self._set.paths[at]).st_dev
                    disks.setdefault(disk, []).append(volume.room_bytes())
        rooms = (min(each) // len(each) for each in disks.values())
        return self._set.data * min(rooms, default=0)

    def probe(self) -> None:
        """Raise ``OSError`` unless enough directories take writes."""
        volumes = self._set.volumes.copy()
        if self.takes_appends:
            failures = self._stripes.on_each(lambda at: volumes[at].probe(), self._set.sound)
            for error in failures.values():
                if error.errno in WANTED_FOR_FILES:
                    raise error
            self._set.lose(failures)
            self._set.record()
        if not self.takes_appends:
            raise OSError(errno.EROFS, "no parity is left")

    def close(self) -> None:
        """Unlock the directories."""
        for file in self._files.values():
            file.close()
        self._stripes.threads.shutdown()
        self._set.close()

    def look(self) -> None:
        """Notice directories that are gone, and close the lost ones, so they can be unmounted."""
        self._set.look()
        if self._set.lost and self._rebuilding.acquire(blocking=False):
            try:
                self._release_lost()
            finally:
                self._rebuilding.release()

    def _release_lost(self) -> None:
        with self._creating:
            for at in self._set.lost.keys() & self._set.volumes.keys():
                for file in list(self._files.values()):
                    file.detach(at)
                self._set.release(at)

    def check_files(self) -> None:
        """Give up directories that the next start would refuse; mend superblocks and manifests."""
        sound, files, volumes = self._set.sound, self._files.copy(), self._set.volumes.copy()

        def require_all(at: int) -> None:
            if missing := files.keys() - set(volumes[at].segments()):
                raise _incomplete(min(missing))

        self._set.lose(self._stripes.on_each(require_all, [at for at in sound if at in volumes]))
        for number, file in files.items():
            self._set.lose(dict.fromkeys(file.cut_positions(), _incomplete(number)))
            file.level_superblocks()
        self._set.record(anew=True)

    def rebuild(self, prepare: Callable[[Path], None], advance: Advance) -> tuple[list[Path], int]:
        """Fill the lost directories that can be opened, each after ``prepare(directory)``.

        Return them, and the number of stripes that could not be read.
        """
        with self._rebuilding:
            self._set.look()
            self._release_lost()
            try:
                numbers = self._begin_filling(prepare)
                positions, unreadable = sorted(self._set.filling), 0
                for done, number in enumerate(numbers):
                    told = partial(_advance_in, advance, done, len(numbers), self._file_bytes)
                    unreadable = self._fill(number, unreadable, told)
                self._set.end_filling(positions)
            except OSError as error:
                raise StorageError(
                    f"the rebuild has failed ({error}); check the devices and their room, and "
                    f"rebuild again"
                ) from error
            finally:
                self._set.filling = frozenset()
                self._release_lost()
        if failed := [str(self._set.paths[at]) for at in positions if at in self._set.lost]:
            raise StorageError(f"{failed[0]} has failed in the rebuild; replace its device")
        return [self._set.paths[at] for at in positions], unreadable

    def _begin_filling(self, prepare: Callable[[Path], None]) -> list[int]:
        refusals = []
        with self._creating:
            for at in self._set.lost:
                try:
                    self._set.begin_filling(at)
                    prepare(self._set.paths[at])
                except ConfigError as error:
                    refusals.append(error)
            if refusals and not self._set.filling:
                raise refusals[0]
            return sorted(self._files) if self._set.filling else []

    def _fill(self, number: int, unreadable: int, advance: Callable[[int], None]) -> int:
        file, at_once = self._files[number], self._stripes.at_once
        for at in self._set.filling:
            file.attach(at, self._set.volumes[at].create_segment(number, self._file_bytes))
        file.level_superblocks()
        for first in range(0, used := file.used_stripes() * bool(self._set.filling), at_once):
            count = min(at_once, used - first)
            for stripe in (
                range(first, first + count) if failure_of(file.fill, first, count) else ()
            ):
                if error := failure_of(file.fill, stripe, 1):
                    unreadable += 1
                    if unreadable > _MOST_UNREADABLE_STRIPES or error.errno in WANTED_FOR_FILES:
                        raise error
            advance(FIRST_BATCH + (first + count) * PAGE_BYTES)
        file.sync()
        advance(self._file_bytes)
        return unreadable


def _incomplete(number: int) -> OSError:
    return OSError(errno.EIO, f"segment {number} is missing or cut short")


def _advance_in(advance: Advance, done: int, files: int, file_bytes: int, offset: int) -> None:
    advance(done * file_bytes + offset, files * file_bytes)
