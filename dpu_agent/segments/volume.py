"""A directory of the log: its lock, its manifest and its segment files."""

from __future__ import annotations

import contextlib
import fcntl
import json
import logging
import os
import re
import zlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Protocol

from dpu_agent.segments.direct_file import DescriptorFile, SegmentFile, aligned_buffer
from dpu_agent.segments.layout import (
    LOG_ID_BYTES,
    MANIFEST_VERSIONS,
    PAGE_BYTES,
    STRIPED_VERSION,
)
from kvlane.errors import ConfigError, StorageError, StorageFormatError

_log = logging.getLogger(__name__)
_SEGMENT_NAME = re.compile(r"segment-([0-9]{6})")
_NAME_ASIDE = re.compile(r"segment-[0-9]{6}\.damaged(-[0-9]+)?")
MANIFEST_FILE = "manifest.json"
_LOCK = "lock"
_PROBE = "probe"
_MANIFEST_KIND = "kvlane segment log"
_STRIPE_FIELDS = ("parity", "position", "generation", "lost")
_CHECKED_VERSION = 4
"""The format of a manifest with parity and a checksum. It is read as ``STRIPED_VERSION``."""
MOVE_BY_BACKUP = "keep the former settings, or make a backup, empty the directories and restore it"


@dataclass(frozen=True, slots=True)
class Manifest:
    """The file that names the log to which a directory belongs."""

    log_id: str
    """In hexadecimal."""
    directories: int
    """The number of the log's directories, so that an unmounted one is noticed."""
    format: int = MANIFEST_VERSIONS[-1]
    kind: str = _MANIFEST_KIND
    parity: int = 0
    """Without parity, the file lacks this field and the following ones."""
    position: int = 0
    generation: int = 0
    lost: Sequence[int] = ()


class Volume(Protocol):
    """A directory of the log. Tests wrap it to inject faults."""

    @property
    def name(self) -> str:
        """The directory's name in messages."""

    def manifest(self) -> Manifest | None:
        """Return the manifest, or None for a new directory."""

    def write_manifest(self, manifest: Manifest) -> None:
        """Write the manifest durably."""

    def segments(self) -> list[int]:
        """Numbers of the segment files, in order."""

    def open_segment(self, number: int) -> SegmentFile:
        """Open an existing segment file."""

    def create_segment(self, number: int, nbytes: int) -> SegmentFile:
        """Create and preallocate a segment file durably. After ``OSError`` no file is left."""

    def remove_segment(self, number: int) -> None:
        """Remove a segment file."""

    def set_aside(self) -> dict[str, SegmentFile]:
        """Open the segment files that the operator has renamed as damaged; return them by name."""

    def name_aside(self, number: int) -> str:
        """Return an unused name for a damaged segment file."""

    def room_bytes(self) -> int:
        """Bytes that the disk has left for new files."""

    def probe(self) -> None:
        """Write and sync a scratch file, or raise ``OSError``."""

    def close(self) -> None:
        """Unlock the directory."""


VolumeOpener = Callable[[Path, str], Volume]
"""Opens a volume, given its path and ``SegmentLogConfig.direct``."""


def segment_number(name: str) -> int:
    """Return the number in the name of a segment file."""
    return int(_SEGMENT_NAME.findall(name)[0])


def longest_segment_bytes(paths: Iterable[Path]) -> int:
    """Return the size of the longest segment file, or 0. Opening reports unusable directories."""
    sizes = [0]
    for path in paths:
        with contextlib.suppress(OSError):
            names = filter(_SEGMENT_NAME.fullmatch, os.listdir(path))
            sizes += [(path / name).stat().st_size for name in names]
    return max(sizes)


def segment_files(path: Path) -> list[Path]:
    """Return the segment files of a directory, which may be in use."""
    return _files_named(path, _SEGMENT_NAME)


def set_aside_files(path: Path) -> list[Path]:
    """Return the files that the operator has renamed as damaged."""
    return _files_named(path, _NAME_ASIDE)


def _files_named(path: Path, pattern: re.Pattern[str]) -> list[Path]:
    try:
        return [path / name for name in os.listdir(path) if pattern.fullmatch(name)]
    except OSError:
        return []  # opening the log names the cause


class DirectoryVolume:
    """A ``Volume`` in the file system, locked against other processes."""

    def __init__(self, path: Path, direct: str) -> None:
        self._path = path
        self._lock_fd = _locked(path)
        try:
            self._flags = os.O_RDWR | os.O_CLOEXEC | _direct_flag(path, direct)
        except BaseException:
            os.close(self._lock_fd)
            raise

    @property
    def name(self) -> str:
        """The directory's path."""
        return str(self._path)

    def manifest(self) -> Manifest | None:
        """Read and validate the manifest, if there is one."""
        path = self._path / MANIFEST_FILE
        try:
            text = path.read_bytes()
        except FileNotFoundError:
            return None
        return _parse_manifest(text, path)

    def write_manifest(self, manifest: Manifest) -> None:
        """Replace the manifest atomically."""
        beside = self._path / f"{MANIFEST_FILE}.new"
        with beside.open("w") as file:
            json.dump(_fields_of(manifest), file)
            file.flush()
            os.fsync(file.fileno())
        beside.replace(self._path / MANIFEST_FILE)
        self._sync_names()

    def segments(self) -> list[int]:
        """Return the numbers of the segment files, in order."""
        found = map(_SEGMENT_NAME.fullmatch, os.listdir(self._path))
        return sorted(int(match[1]) for match in found if match)

    def open_segment(self, number: int) -> SegmentFile:
        """Open a segment file, with O_DIRECT if the volume uses it."""
        return DescriptorFile(os.open(self._segment_path(number), self._flags))

    def create_segment(self, number: int, nbytes: int) -> SegmentFile:
        """Create a file with fallocate, so that a full disk is noticed before any write."""
        path = self._segment_path(number)
        fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600)
        try:
            os.posix_fallocate(fd, 0, nbytes)
            os.fsync(fd)
            self._sync_names()
            return self.open_segment(number)
        except OSError:
            with contextlib.suppress(OSError):
                path.unlink()
            raise
        finally:
            os.close(fd)

    def remove_segment(self, number: int) -> None:
        """Remove a segment file."""
        self._segment_path(number).unlink()

    def set_aside(self) -> dict[str, SegmentFile]:
        """Open the files that were renamed as damaged, and return them by name."""
        names = sorted(filter(_NAME_ASIDE.fullmatch, os.listdir(self._path)))
        return {name: DescriptorFile(os.open(self._path / name, self._flags)) for name in names}

    def name_aside(self, number: int) -> str:
        """A free name for a damaged file; one of that number may have been set aside before."""
        name = f"{self._segment_path(number).name}.damaged"
        taken = set(os.listdir(self._path))
        tries = 1
        while name in taken:
            tries += 1
            name = f"{self._segment_path(number).name}.damaged-{tries}"
        return name

    def room_bytes(self) -> int:
        """Free bytes of the file system for this user."""
        try:
            found = os.statvfs(self._path)
        except OSError:
            return 0
        return found.f_bavail * found.f_frsize

    def probe(self) -> None:
        """Write and sync a scratch file, and remove it."""
        path = self._path / _PROBE
        file = DescriptorFile(os.open(path, self._flags | os.O_CREAT, 0o600))
        with contextlib.closing(file):
            path.unlink()
            file.write([aligned_buffer(PAGE_BYTES)], 0)
            file.sync()

    def close(self) -> None:
        """Unlock the directory."""
        fd, self._lock_fd = self._lock_fd, -1
        if fd >= 0:
            os.close(fd)

    def _segment_path(self, number: int) -> Path:
        return self._path / f"segment-{number:06d}"

    def _sync_names(self) -> None:
        fd = os.open(self._path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)


def _locked(path: Path) -> int:
    """Lock a directory, and return the descriptor that holds the lock."""
    try:
        fd = os.open(path / _LOCK, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise ConfigError(
            f"{path}: not a directory that this process may write to ({error.strerror}); create "
            f"it, mount its device, or allow it in the systemd unit (ReadWritePaths=)"
        ) from error
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        owner = os.pread(fd, 32, 0).decode("ascii", "replace").strip() or "unknown"
        os.close(fd)
        raise StorageError(
            f"{path}: in use by another process ({owner}); stop it, or name another directory"
        ) from error
    # On a full disk the process id cannot be written, but the lock still holds.
    with contextlib.suppress(OSError):
        os.ftruncate(fd, 0)
        os.pwrite(fd, b"%d\n" % os.getpid(), 0)
    return fd


def _direct_flag(path: Path, direct: str) -> int:
    """Return O_DIRECT or 0. Probe with a write, since some file systems fail only then."""
    if direct == "off":
        return 0
    probe = path / _PROBE
    try:
        fd = os.open(probe, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_DIRECT, 0o600)
        try:
            os.pwritev(fd, [aligned_buffer(PAGE_BYTES)], 0)
        finally:
            os.close(fd)
    except OSError as error:
        if direct == "require":
            raise ConfigError(
                f"{path}: no O_DIRECT ({error.strerror}); use a file system that has it, or "
                f"set direct to auto"
            ) from error
        _log.warning(
            "%s: O_DIRECT does not work here (%s); files go through the page cache, which costs "
            "memory and a copy",
            path,
            error.strerror,
        )
        return 0
    finally:
        with contextlib.suppress(OSError):
            probe.unlink()
    return os.O_DIRECT


def _fields_of(manifest: Manifest) -> dict[str, object]:
    fields = asdict(manifest)
    if not manifest.parity:
        return {name: value for name, value in fields.items() if name not in _STRIPE_FIELDS}
    # A wrong id or generation would otherwise outvote the sound directories.
    fields["format"] = _CHECKED_VERSION
    return fields | {"crc32": _checksum_of(fields)}


def _checksum_of(fields: Mapping[str, object]) -> int:
    return zlib.crc32(json.dumps(fields, sort_keys=True).encode())


def _parse_manifest(text: bytes, path: Path) -> Manifest:
    """Parse a manifest. Raise ``StorageFormatError`` if it is invalid or of another version."""
    try:
        fields = json.loads(text)
        if fields.get("format") == _CHECKED_VERSION:
            if fields.pop("crc32", None) != _checksum_of(fields):
                raise ValueError("its checksum differs")
            fields["format"] = STRIPED_VERSION
        manifest = Manifest(**fields)
        ours = manifest.kind == _MANIFEST_KIND and type(manifest.directories) is int
        known = len(bytes.fromhex(manifest.log_id)) == LOG_ID_BYTES
        numbers = manifest.parity, manifest.position, manifest.generation, *manifest.lost
        ours &= all(type(each) is int and each >= 0 for each in numbers)
        ours &= manifest.position < manifest.directories or not manifest.parity
    except (ValueError, TypeError, AttributeError) as error:
        raise StorageFormatError(f"{path}: not a manifest of kvlane ({error})") from error
    if not ours or not known:
        raise StorageFormatError(f"{path}: not a manifest of kvlane; name another directory")
    if manifest.format not in ((STRIPED_VERSION,) if manifest.parity else MANIFEST_VERSIONS):
        raise StorageFormatError(
            f"{path}: format {manifest.format}, this kvlane has {MANIFEST_VERSIONS[-1]}; use the "
            f"kvlane that wrote it, or another directory"
        )
    return manifest
