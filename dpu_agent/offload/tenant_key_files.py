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
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from dpu_agent.base.durable_files import create_private, create_private_folder, sync_directory
from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from kvlane.errors import KvlaneError, StorageError, StorageFormatError

MIRROR = "mirror"
_FORMATS = (1, 2)
"""A file has version 2 while its keys have ``newer`` wrappings, during a cluster's rotation.

Checksum and serial are optional in both, so that earlier releases can share the directory.
"""
_FIELDS = {"format", "tenant", "keys", "destroyed", "serial"}
_KEY_FILE = re.compile(r"[0-9a-f]{64}\.json")


@dataclass(slots=True)
class TenantKeys:
    """The content of one tenant's file."""

    tenant: str
    wrapped: dict[bytes, list[bytes]] = field(default_factory=dict)
    """The data keys by id, each wrapped by every master key in use; both oldest first."""
    destroyed: list[bytes] = field(default_factory=list)
    """The ids of destroyed keys. They tell a block that is lost from one whose key is missing."""

    @property
    def epoch(self) -> int:
        """The number of the newest key, from 1."""
        return len(self.destroyed) + len(self.wrapped)


class _Saved(NamedTuple):
    keys: TenantKeys
    serial: int
    """The number of its writes; 0 if an earlier release has made the last one."""


class KeyFiles:
    """A writer holds the lock and replaces whole files, so a reader needs no lock."""

    def __init__(self, path: Path, verify: Callable[[TenantKeys], object]) -> None:
        """``verify`` raises for wrong keys. It judges the files that have no checksum."""
        self._path, self._mirror, self._verify = path, path / MIRROR, verify
        self._destroyed: dict[tuple[object, ...], list[bytes]] = {}
        self._behind: dict[str, str] = {}
        """The names of the files that need a repair, each with the cause if one has failed."""

    def file_of(self, tenant: str) -> Path:
        """Return a tenant's file. A hash makes every name safe, short and distinct."""
        digest = hashlib.sha256(tenant.encode(errors="surrogatepass")).hexdigest()
        return self._path / f"{digest}.json"

    def read(self, tenant: str) -> TenantKeys:
        """Return a tenant's keys, which may be none."""
        return _united(self._saved(self.file_of(tenant).name)) or TenantKeys(tenant)

    def read_all(self) -> list[TenantKeys]:
        """Return the keys of every file, sorted by tenant."""
        found = filter(None, (_united(self._saved(name)) for name in self._listed()))
        return sorted(found, key=lambda keys: keys.tenant)

    def destroyed_ids(self) -> frozenset[bytes]:
        """Return the ids of all destroyed keys. Only files that have changed are read again."""
        known, seen = self._destroyed, dict[tuple[object, ...], list[bytes]]()
        for name, stamps in self._listed().items():
            if (stamp := (name, *stamps)) in known:
                seen[stamp] = known[stamp]
            elif keys := _united(self._saved(name)):
                seen[stamp] = keys.destroyed
        self._destroyed = seen
        return frozenset().union(*seen.values())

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
                    self._saved(name)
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

    def _listed(self) -> dict[str, list[tuple[int, int, int]]]:
        """Return the names of all key files, each with what a write would change."""
        with self.explained():
            found = {name: [stamp] for name, stamp in _stamps_in(self._path)}
        for folder in self._folders()[1:]:
            with suppress(OSError):
                for name, stamp in _stamps_in(folder):
                    found.setdefault(name, []).append(stamp)
        return found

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
    """Return each key that either file has and neither has destroyed, as the newer one wraps it."""
    if not saved:
        return None
    # An earlier release writes no mirror, so its file is the newer one.
    ranked = sorted(saved, key=lambda each: each.serial or math.inf, reverse=True)
    newer, older = ranked[0].keys, ranked[-1].keys
    destroyed = dict.fromkeys([*newer.destroyed, *older.destroyed])
    wrapped = {at: each for at, each in older.wrapped.items() if at not in newer.wrapped}
    wrapped |= newer.wrapped
    alive = {at: each for at, each in wrapped.items() if at not in destroyed}
    return TenantKeys(newer.tenant, alive, list(destroyed))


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


def _stamps_in(folder: Path) -> Iterator[tuple[str, tuple[int, int, int]]]:
    with os.scandir(folder) as entries:
        for entry in entries:
            if _KEY_FILE.fullmatch(entry.name):
                facts = entry.stat()
                yield entry.name, (facts.st_ino, facts.st_mtime_ns, facts.st_size)
