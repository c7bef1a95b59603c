"""The files of a key directory: one for each namespace, and its mirror in the folder ``mirror``.

The mirrors are not in the nvme directories, because ``kvlane keys destroy`` must reach every copy
of a key, also that of a member which is switched off. The folder is no symbolic link, which a saved
copy of the directory would share with the original.
"""

from __future__ import annotations

import fcntl
import hashlib
import math
import os
import re
import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

from dpu_agent.base.durable_files import create_private, create_private_folder, sync_directory
from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from dpu_agent.offload.key_index import KeyIndex, Stamp
from dpu_agent.offload.tenant_keys import TenantKeys
from kvlane.errors import KvlaneError, StorageError, StorageFormatError

MIRROR = "mirror"
_FORMATS = (1, 2)
"""A file has version 2 while its keys have ``newer`` wrappings, during a cluster's rotation.

Checksum and serial are optional in both, so that earlier releases can share the directory.
"""
_FIELDS = {"format", "tenant", "keys", "destroyed", "serial"}
_KEY_FILE = re.compile(r"[0-9a-f]{64}\.json")
_SWEPT_FILES = 256


class _Saved(NamedTuple):
    keys: TenantKeys
    serial: int
    """The number of its writes; 0 if an earlier release has made the last one."""


class KeyFiles:
    """A writer holds the lock and replaces whole files, so a reader needs no lock."""

    def __init__(self, path: Path, verify: Callable[[TenantKeys], object], index: KeyIndex) -> None:
        """``verify`` raises for wrong keys. It judges the files that have no checksum."""
        self._path, self._mirror, self._verify = path, path / MIRROR, verify
        self.index = index
        """Has the result of every read and write."""
        self._noting = threading.Lock()
        """A slow read must not replace the index's newer state."""
        self._sweep: Iterator[str] = iter(())
        self._behind: dict[str, str] = {}
        """The names of the files that need a repair, each with the cause if one has failed."""

    def file_of(self, tenant: str) -> Path:
        """Return a tenant's file. A hash makes every name safe, short and distinct."""
        digest = hashlib.sha256(tenant.encode(errors="surrogatepass")).hexdigest()
        return self._path / f"{digest}.json"

    def read(self, tenant: str) -> TenantKeys:
        """Return a tenant's keys, which may be none."""
        return self._read(self.file_of(tenant).name) or TenantKeys(tenant)

    def current(self, tenant: str) -> TenantKeys:
        """Return a tenant's keys, which nobody may change. Only a changed file is read again."""
        return self._current(self.file_of(tenant).name) or TenantKeys(tenant)

    def read_all(self) -> list[TenantKeys]:
        """Return the keys of every file, sorted by tenant."""
        return sorted(filter(None, map(self._read, self._listed())), key=lambda keys: keys.tenant)

    def refresh(self) -> list[TenantKeys]:
        """Return ``current`` of every file."""
        return [*filter(None, map(self._current, self._listed()))]

    def sweep(self) -> None:
        """Bring the index up to date with the next few files. One thread at a time may call."""
        with self.explained():
            names = [*islice(self._sweep, _SWEPT_FILES)]
            if not names:
                self._sweep = iter(_names_in(self._path))
                names = [*islice(self._sweep, _SWEPT_FILES)]
        for name in names:
            with suppress(StorageError):  # a reader names the cause
                self._current(name)

    def write(self, keys: TenantKeys) -> None:
        """Replace a tenant's file and its mirror, under the lock. A failed mirror is only noted."""
        path = self.file_of(keys.tenant)
        serial = max((each.serial for each in self._saved(path.name)), default=0) + 1
        with suppress(OSError):  # writing the mirror names the cause
            create_private_folder(self._mirror)
        file = self._file(path.name)
        file.write(_document_of(keys) | {"serial": serial})
        if error := file.failure_at(path):
            raise error
        with self._noting:
            self.index.note(path.name, stamp_of(path), keys)
        if self._mirror.is_symlink():
            self._behind[path.name] = f"{self._mirror} is a symbolic link, and no folder"
        elif error := file.failure_at(mirror := self._mirror / path.name):
            self._behind[path.name] = f"{mirror} cannot be written ({error.strerror})"
        else:
            self._behind.pop(path.name, None)

    def require_mirrors(self) -> None:
        """Raise ``StorageError`` if a write has left an earlier state in a mirror."""
        for failure in self.failures():
            raise StorageError(
                f"the key files have changed, but {failure}, so it may keep old keys; repair the "
                f"folder or its disk, and run the command again"
            )

    def sync(self) -> None:
        """Make the visible keys durable; their writer may have died before it did so."""
        with self.explained():
            if not os.statvfs(self._path).f_flag & os.ST_RDONLY:
                sync_directory(self._path)
                with suppress(OSError):
                    sync_directory(self._mirror)

    @contextmanager
    def locked(self) -> Iterator[None]:
        """Keep the other writers out, also those of other machines."""
        with self.explained():
            try:
                descriptor = create_private(self._path / "lock", self._path.stat())
            except FileExistsError:
                descriptor = os.open(self._path / "lock", os.O_RDWR)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX)
                yield
            finally:
                os.close(descriptor)

    @contextmanager
    def explained(self) -> Iterator[None]:
        """Turn the errors of Linux into ``StorageError``."""
        try:
            yield
        except OSError as error:
            raise StorageError(
                f"{error.filename or self._path}: the key directory cannot be used "
                f"({error.strerror}); check its path, owner and free space"
            ) from error

    # Repairs

    def scrub(self, lost: Collection[Path] = ()) -> int:  # noqa: ARG002 - none is an nvme directory
        """Read all files, and repair and count those that differ from their mirrors."""
        with suppress(StorageError):  # a reader names the cause
            for name in self._listed():
                with suppress(StorageError):
                    self._read(name)
        return sum(map(self._repair, self._behind.copy()))

    def add_folder(self, folder: Path) -> None:
        """Put nothing into a rebuilt nvme directory."""

    def retry(self) -> None:
        """Repair the files that a read or a write has found behind."""
        for name in self._behind.copy():
            self._repair(name)

    def failures(self) -> list[str]:
        """Name the files whose repair has failed."""
        return list(filter(None, self._behind.copy().values()))

    @property
    def is_behind(self) -> bool:
        """Whether ``retry`` has work."""
        return bool(self._behind)

    def _repair(self, name: str) -> bool:
        if not os.access(self._path, os.W_OK):  # such as a Secret, whose original is elsewhere
            self._behind.pop(name, None)
            return False
        try:
            with self.locked():
                saved = self._saved(name)
                if _is_mirrored(saved) or (keys := _united(saved)) is None:
                    self._behind.pop(name, None)
                    return False
                if not all(each.serial for each in saved):
                    self._verify(keys)
                self.write(keys)
        except KvlaneError as error:
            self._behind[name] = f"{self._path / name} is not repaired ({error.cause})"
        return name not in self._behind

    # Reading

    def _listed(self) -> set[str]:
        """Return the names of all key files."""
        with self.explained():
            found = set(_names_in(self._path))
        for folder in self._folders()[1:]:
            with suppress(OSError):
                found.update(_names_in(folder))
        return found

    def _current(self, name: str) -> TenantKeys | None:
        return self.index.keys_at(name, stamp_of(f"{self._path}/{name}")) or self._read(name)

    def _read(self, name: str) -> TenantKeys | None:
        with self._noting:
            stamp = stamp_of(self._path / name)  # first, so that a change in between is noticed
            self.index.note(name, stamp, keys := _united(self._saved(name)))
        return keys

    def _folders(self) -> list[Path]:
        return [self._path] if os.path.islink(self._mirror) else [self._path, self._mirror]

    def _file(self, name: str) -> MirroredFile[_Saved]:
        form = FileFormat(name, _FORMATS[-1], first_with_checksum=_FORMATS[-1] + 1)
        return MirroredFile(form, map(str, self._folders()), partial(self._parse, name))

    def _saved(self, name: str) -> list[_Saved]:
        """Return the sound ones of a file and its mirror."""
        file = self._file(name)
        # A failed mirror says nothing about a tenant that is new.
        paths = file.paths if any(map(os.path.exists, file.paths)) else file.paths[:1]
        try:
            saved = file.read(paths)
        except StorageFormatError as error:
            raise StorageError(
                f"{error}; check its owner and the release, or restore it. To give its tenant up, "
                f"remove it and its mirror, and run `kvlane keys destroy TENANT --config FILE`"
            ) from None
        if saved and not _is_mirrored(saved):
            self._behind.setdefault(name, "")
        return saved

    def _parse(self, name: str, saved: dict[str, Any]) -> _Saved:
        # A flipped bit in the checksum's name would pass for an earlier release.
        is_known = saved.keys() <= _FIELDS and saved["format"] in _FORMATS
        if not is_known or self.file_of(saved["tenant"]).name != name:
            raise ValueError("the file is another's")
        wrapped = {
            bytes.fromhex(k["id"]): [*map(bytes.fromhex, (k["wrapped"], *k.get("newer", ())))]
            for k in saved["keys"]
        }
        destroyed = list(map(bytes.fromhex, saved["destroyed"]))
        return _Saved(TenantKeys(saved["tenant"], wrapped, destroyed), int(saved.get("serial", 0)))


def _is_mirrored(saved: list[_Saved]) -> bool:
    return len(saved) > 1 and saved[0] == saved[1] and saved[0].serial > 0


def _united(saved: list[_Saved]) -> TenantKeys | None:
    """Return the keys of a file and its mirror."""
    if not saved:
        return None
    # An earlier release writes no mirror, so its file is the newer one.
    ranked = sorted(saved, key=lambda each: each.serial or math.inf, reverse=True)
    return ranked[0].keys.united(ranked[-1].keys)


def _document_of(keys: TenantKeys) -> dict[str, object]:
    return {
        "format": _FORMATS[any(len(each) > 1 for each in keys.wrapped.values())],
        "tenant": keys.tenant,
        "keys": [
            {"id": at.hex(), "wrapped": oldest.hex()}
            | ({"newer": [each.hex() for each in newer]} if newer else {})
            for at, (oldest, *newer) in keys.wrapped.items()
        ],
        "destroyed": [key_id.hex() for key_id in keys.destroyed],
    }


def stamp_of(path: str | bytes | Path) -> Stamp:
    """Return the facts of a file that a write changes."""
    try:
        found = os.stat(path)  # Path is slower, and each block comes here
    except OSError:
        return ()  # reading the file names the cause
    return found.st_ino, found.st_mtime_ns, found.st_size


def _names_in(folder: Path) -> list[str]:
    return [*filter(_KEY_FILE.fullmatch, os.listdir(folder))]
