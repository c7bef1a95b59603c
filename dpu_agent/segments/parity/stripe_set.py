"""The directories of a log with parity: their positions, and which of them are lost.

Each manifest has a generation and the lost positions. A loss is recorded on all other directories
before the next write counts, so a directory that returns is known as stale. One that a start
misses stays sound until a stripe changes, because each opening levels the superblocks.
"""

from __future__ import annotations

import logging
import os
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.direct_file import failure_of
from dpu_agent.segments.layout import STRIPED_VERSION
from dpu_agent.segments.state import FULL_DISK
from dpu_agent.segments.volume import MANIFEST_FILE, MOVE_BY_BACKUP, Manifest, Volume, VolumeOpener
from kvlane.errors import ConfigError, StorageError, StorageFormatError, cause_in

_log = logging.getLogger(__name__)
_STEPS = 2
"""A change takes two generations. A crash then leaves sound directories at most one apart."""


def place(
    config: SegmentLogConfig, manifests: Mapping[Path, Manifest], causes: Mapping[Path, str]
) -> tuple[list[Path], dict[int, str], Manifest]:
    """Return the directories by position, the cause of each loss, and the newest manifest.

    ``causes`` explains those without a manifest. Raise an error if the log cannot be opened.
    """
    paths, newest = config.directories, max(manifests.values(), key=lambda each: each.generation)
    ((usual, _),) = Counter(each.log_id for each in manifests.values()).most_common(1)
    if others := ", ".join(str(path) for path in manifests if manifests[path].log_id != usual):
        raise ConfigError(
            f"{others}: another log lies there than in the other directories; mount the right "
            f"device, or empty it"
        )
    if (newest.parity, newest.directories) != (config.parity, len(paths)):
        raise ConfigError(
            f"the log has {newest.directories} directories and parity {newest.parity}, but the "
            f"settings have {len(paths)} and {config.parity}; {MOVE_BY_BACKUP}"
        )
    by_age = sorted(manifests, key=lambda path: manifests[path].generation)
    placed = {manifests[path].position: path for path in by_age}
    spare = iter([path for path in paths if path not in placed.values()])
    ordered, lost = [placed.get(at) or next(spare) for at in range(len(paths))], {}
    for at, path in enumerate(ordered):
        if at not in placed:
            lost[at] = causes.get(path, "is a copy of another directory")
        elif at in newest.lost or manifests[path].generation <= newest.generation - _STEPS:
            lost[at] = "is stale"
    if len(lost) > config.parity:
        told = ", ".join(f"{ordered[at]} {cause}" for at, cause in lost.items())
        raise StorageError(
            f"{len(lost)} directories are lost, and parity covers {config.parity} ({told}); mount "
            f"them, or empty all directories and restore a backup"
        )
    return ordered, lost, newest


def survey(
    volumes: Mapping[Path, Volume], causes: dict[Path, str]
) -> tuple[dict[Path, Manifest], bool]:
    """Return the manifests and whether the log is new; add the others' causes."""
    manifests, has_segments = {}, False
    for path, volume in volumes.items():
        try:
            has_segments |= bool(volume.segments())
            if (manifest := volume.manifest()) is not None:
                manifests[path] = manifest
        except (OSError, StorageFormatError) as error:
            causes[path] = f"is unreadable ({cause_in(error)})"
    is_new = not has_segments and not causes
    if not is_new and not manifests:
        told = ", ".join(f"{path} {cause}" for path, cause in causes.items())
        raise StorageError(
            f"no directory has a manifest ({told or 'some have segments'}); a new log needs all "
            f"its directories, so create, mount or empty them"
        )
    causes.update({path: "is empty" for path in volumes if path not in {*manifests, *causes}})
    return manifests, is_new


class StripeSet:
    """Any thread may call. ``lost`` and ``filling`` are replaced, and never changed."""

    def __init__(self, config: SegmentLogConfig, open_volume: VolumeOpener) -> None:
        """Lock the directories, and change none of them."""
        self.parity, self.data = config.parity, len(config.directories) - config.parity
        self._open_volume, self._direct = open_volume, config.direct
        self._lock, self._is_recorded = threading.RLock(), False
        self._is_overdue = False
        """Whether a full disk has kept the generations from advancing."""
        self.filling: frozenset[int] = frozenset()
        """The lost positions that a rebuild is filling. They are written, and not read."""
        self.gone: dict[int, str] = {}
        """Directories that are gone too, but beyond parity. Their open files may still work."""
        self.on_change: Callable[[], None] = lambda: None
        self.repaired_pages = 0
        volumes, causes = dict[Path, Volume](), dict[Path, str]()
        try:
            for path in config.directories:
                try:
                    volumes[path] = open_volume(path, config.direct)
                except ConfigError as error:
                    reason = getattr(error.__cause__, "strerror", error)
                    causes[path] = f"cannot be opened ({reason})"
            manifests, is_new = survey(volumes, causes)
            self.paths, self.lost, self.log_id = list(config.directories), dict[int, str](), ""
            self._generation = max((each.generation for each in manifests.values()), default=0)
            if not is_new:
                self.paths, self.lost, newest = place(config, manifests, causes)
                self.log_id = newest.log_id
        except BaseException:
            for volume in volumes.values():
                volume.close()
            raise
        self.volumes = {at: volumes[path] for at, path in enumerate(self.paths) if path in volumes}
        self._written = {at: manifests.get(path) for at, path in enumerate(self.paths)}
        # Every later opening must find one of the directories that get the new superblocks.
        self._may_return = 0 < len(self.lost) < self.data
        """Whether the lost directories have missed nothing but superblocks in this run."""
        for at, cause in self.lost.items():
            _log.error("%s %s; parity stands in until a rebuild", self.paths[at], cause)

    @property
    def sound(self) -> list[int]:
        """The positions that are not lost."""
        lost = self.lost
        return [at for at in range(len(self.paths)) if at not in lost]

    def is_written(self, position: int) -> bool:
        """Return whether writes go to a position."""
        # In this order, a position whose rebuild ends meanwhile is in one of both.
        return position in self.filling or position not in self.lost

    def lose(self, failures: Mapping[int, OSError]) -> None:
        """Give failed directories up. Raise one of the errors instead if too few would be left."""
        if not failures:
            return
        with self._lock:
            self.filling -= failures.keys()
            new = {at: error for at, error in failures.items() if at not in self.lost}
            if len(self.lost) + len(new) > self.parity:
                at, error = next(iter(new.items()))
                raise OSError(error.errno, error.strerror, str(self.paths[at]))
            self._is_recorded &= not new
            self._may_return &= not new
            for at, error in new.items():
                self.lost = {**self.lost, at: f"has failed ({error.strerror})"}
                _log.error("%s %s; parity stands in until a rebuild", self.paths[at], self.lost[at])
        self.on_change()

    def record(self, *, anew: bool = False) -> None:
        """Write the losses into the sound directories' manifests, or raise ``OSError``."""
        with self._lock:
            self._is_recorded &= not anew
            self._may_return = False
            while not self._is_recorded:
                lost = self.lost
                for step in range(_STEPS + 1):  # the first one helps those that lag behind
                    self._generation += bool(step)
                    self._is_overdue = not self._write_manifests(self.sound, is_step=bool(step))
                    if self._is_overdue:
                        break  # a further step would make the full directory stale
                self._is_recorded = lost == self.lost

    def record_for_superblocks(self) -> None:
        """Call ``record`` for a change that touches no stripe, unless that can wait."""
        if not self._may_return:
            self.record()

    def _write_manifests(self, positions: Sequence[int], *, is_step: bool) -> bool:
        """Return False if a full disk keeps its former manifest, which has the same losses."""
        has_room = True
        failures, shape = {}, {"format": STRIPED_VERSION, "parity": self.parity}
        for at in positions:
            written = self._written[at]
            if is_step or written is None or written.generation < self._generation:
                facts = {"position": at, "generation": self._generation, "lost": sorted(self.lost)}
                manifest = Manifest(self.log_id, len(self.paths), **shape, **facts)  # type: ignore[arg-type]
                # A manifest would make a directory that was replaced meanwhile look sound.
                error = self._absence(at) if written else None
                error = error or failure_of(self.volumes[at].write_manifest, manifest)
                if error is None:
                    self._written[at] = manifest
                elif error.errno in FULL_DISK and written and set(written.lost) == set(self.lost):
                    has_room = False
                else:
                    failures[at] = error
        self.lose(failures)
        return has_room

    def _absence(self, position: int) -> OSError | None:
        return failure_of(os.stat, self.paths[position] / MANIFEST_FILE)

    def count_repairs(self, pages: int) -> None:
        """Count pages that were written again."""
        with self._lock:
            self.repaired_pages += pages

    def look(self) -> None:
        """Give up directories that are removed or unmounted, whose open files would go on."""
        gone = {}
        for at in self.sound if self.log_id else ():
            if self._absence(at):
                # A rebuilt directory counts as sound a moment before it has its manifest.
                with self._lock, suppress(OSError):
                    if error := self._absence(at):
                        gone[at] = f"has failed ({error.strerror}), and no parity stands in"
                        self.lose({at: error})
        if self._is_overdue or gone.keys() & self.lost.keys():
            with suppress(OSError):
                self.record(anew=self._is_overdue)
        self.gone = {at: cause for at, cause in gone.items() if at not in self.lost}

    def release(self, position: int) -> None:
        """Unlock a lost directory."""
        if (volume := self.volumes.pop(position, None)) is not None:
            volume.close()

    def begin_filling(self, position: int) -> None:
        """Empty a released directory of its segments, and write to it from now on."""
        self.record()
        path = self.paths[position]
        self.volumes[position] = volume = self._open_volume(path, self._direct)
        found = None
        with suppress(StorageFormatError):
            found = volume.manifest()
        if found is not None and found.log_id != self.log_id:
            raise ConfigError(f"{path} has another log; empty it, or mount the right device")
        for number in volume.segments():
            volume.remove_segment(number)
        with self._lock:
            self.filling |= {position}
            self._written[position] = None

    def end_filling(self, positions: Sequence[int]) -> None:
        """Count the directories that are filled and synced as sound."""
        with self._lock:
            filled = self.filling.intersection(positions)
            self.lost = {at: cause for at, cause in self.lost.items() if at not in filled}
            self.filling = frozenset()
            self.record(anew=bool(filled))
        self.on_change()

    def close(self) -> None:
        """Unlock the directories. New generations tell a copy from this run as stale."""
        if self._is_recorded:
            with suppress(OSError):
                self.record(anew=True)
        for position in list(self.volumes):
            self.release(position)
