"""The directory of wrapped data keys: one JSON file for each namespace, which calls it tenant.

Agents and ``kvlane keys`` share it. A writer holds its lock and replaces whole files, so a reader
needs no lock. No failure here is a ``CodecError``, which would delete blocks.
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from dpu_agent.base.durable_files import create_private, sync_directory, write_durably
from dpu_agent.base.tenant_names import names_of
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.frames import KEY_ID_BYTES
from dpu_agent.offload.key_service import MasterKeyFile, open_key_service, wrap_with
from kvlane.errors import ConfigError, StorageError

_FORMATS = (1, 2)
"""A file has version 2 while its keys have ``newer`` wrappings, during a cluster's rotation."""
_DATA_KEY_BYTES = 32
_KEY_FILE = re.compile(r"[0-9a-f]{64}\.json")
_CHECK = ""
"""No tenant has this name. Its key reveals a wrong master key before any tenant has a key."""
KeyIds = Mapping[str, Iterable[bytes]]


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


class KeyDirectory:
    """Creates, reads, rotates and destroys data keys."""

    def __init__(self, config: OffloadConfig) -> None:
        self.config = config
        self.path = Path(config.key_directory).absolute()
        self._service = open_key_service(config)
        self._master_file = self._service if isinstance(self._service, MasterKeyFile) else None
        self._destroyed: dict[tuple[str, int, int, int], list[bytes]] = {}

    def file_of(self, tenant: str) -> Path:
        """Return a tenant's file. A hash makes every name safe, short and distinct."""
        digest = hashlib.sha256(tenant.encode(errors="surrogatepass")).hexdigest()
        return self.path / f"{digest}.json"

    def prepare(self, *, may_create_master: bool = False) -> None:
        """Create the directory if it is missing, and check that all its keys can be unwrapped."""
        master = self._master_file
        if master and not may_create_master:
            master.read()
        with self._explained():
            missing = [path for path in (self.path, *self.path.parents) if not path.exists()]
            self.path.mkdir(0o700, parents=True, exist_ok=True)
            for path in missing:
                sync_directory(path.parent)
        if master and may_create_master:
            with self._locked():
                if not master.path.exists() and not self._all():
                    master.add_key()
        for keys in self._all():
            self._unwrap_all(keys)
        if not self.is_prepared():
            self.add_key(_CHECK, only_first=True)

    def is_prepared(self) -> bool:
        """Return False for a directory that is new, lost or not mounted."""
        return bool(self.read(_CHECK).wrapped)

    def tenants(self) -> list[TenantKeys]:
        """Return every tenant's keys, sorted by name."""
        return [keys for keys in self._all() if keys.tenant != _CHECK]

    def covered_by(self, tenant: str, needed: KeyIds | None = None) -> list[TenantKeys]:
        """Return the keys of each of a tenant's namespaces. Lost ``needed`` keys count too."""
        found = {keys.tenant: keys for keys in self.tenants()}
        for name, ids in (needed or {}).items():
            keys = found.setdefault(name, TenantKeys(name))
            keys.wrapped |= {lost: [] for lost in set(ids) - {*keys.wrapped, *keys.destroyed}}
        return [keys for name, keys in found.items() if tenant in names_of(name)]

    def read(self, tenant: str) -> TenantKeys:
        """Return a tenant's keys, which may be none."""
        with self._explained():
            try:
                return self._parse(self.file_of(tenant))
            except FileNotFoundError:
                return TenantKeys(tenant)

    def destroyed_ids(self) -> frozenset[bytes]:
        """Return the ids of all destroyed keys. Only files that have changed are read again."""
        known, seen = self._destroyed, {}
        with self._explained(), os.scandir(self.path) as entries:
            for entry in entries:
                if _KEY_FILE.fullmatch(entry.name):
                    facts = entry.stat()
                    stamp = entry.name, facts.st_ino, facts.st_mtime_ns, facts.st_size
                    is_new = stamp not in known
                    seen[stamp] = self._parse(Path(entry)).destroyed if is_new else known[stamp]
        self._destroyed = seen
        return frozenset().union(*seen.values())

    def sync(self) -> None:
        """Make the visible keys durable; their writer may have died before it did so."""
        with self._explained():
            if not os.statvfs(self.path).f_flag & os.ST_RDONLY:
                sync_directory(self.path)

    def unwrap(self, keys: TenantKeys, key_id: bytes) -> bytes:
        """Return a data key."""
        *older, newest = keys.wrapped[key_id]
        for wrapped in older:
            with suppress(ConfigError):  # this machine lacks that master key
                return self._unwrap(wrapped, keys.tenant, key_id)
        return self._unwrap(newest, keys.tenant, key_id)

    def _unwrap(self, wrapped: bytes, tenant: str, key_id: bytes) -> bytes:
        secret = self._ask(self._service.unwrap, wrapped, tenant, key_id)
        if len(secret) != _DATA_KEY_BYTES:
            raise StorageError(f"the key service unwrapped {len(secret)} bytes; return the key")
        return secret

    def add_key(self, tenant: str, *, only_first: bool = False) -> int:
        """Begin a new epoch and return it. ``only_first`` leaves a tenant with a key as it is."""
        with self._locked():
            in_use = self._masters_in_use()
            keys = self.read(tenant)
            if not (only_first and keys.wrapped):
                key_id = secrets.token_bytes(KEY_ID_BYTES)
                self._wrap(keys, key_id, secrets.token_bytes(_DATA_KEY_BYTES), in_use)
                self._write(keys)
            return keys.epoch

    def merge(self, saved: KeyDirectory) -> int:
        """Add and count the data keys that only a saved copy has. No key is removed or revived."""
        if not saved.is_prepared():
            raise ConfigError(f"{saved.path} has no keys; name a copy of the key directory")
        with self._locked():
            in_use, added = self._masters_in_use(), 0
            for theirs in saved.tenants():
                own = self.read(theirs.tenant)
                known = {*own.wrapped, *own.destroyed}
                destroyed = [each for each in theirs.destroyed if each not in known]
                merged = TenantKeys(own.tenant, {}, [*own.destroyed, *destroyed])
                for key_id in theirs.wrapped:
                    if key_id in own.wrapped:
                        merged.wrapped[key_id] = own.wrapped[key_id]
                    elif key_id not in known:
                        self._wrap(merged, key_id, saved.unwrap(theirs, key_id), in_use)
                        added += 1
                merged.wrapped |= own.wrapped  # keys that only this directory has are the newest
                self._write(merged)
            return added

    def destroy(self, tenant: str, needed: KeyIds | None = None) -> int:
        """Destroy the keys of a tenant's namespaces, and count them. This needs no master key."""
        with self._locked():
            if not (covered := self.covered_by(tenant, needed)):
                raise ConfigError(f"tenant {tenant!r} has no keys; see `kvlane keys list`")
            for keys in covered:
                self._write(TenantKeys(keys.tenant, {}, [*keys.destroyed, *keys.wrapped]))
            return sum(len(keys.wrapped) for keys in covered)

    def rotate_master(self, *, keep_old: bool = False, add: bool = True) -> None:
        """Wrap all data keys anew. The old master key goes last, so a crash loses nothing.

        With ``keep_old`` each master key opens them, so members with the old file go on.
        """
        with self._locked():
            opened = [(keys, self._unwrap_all(keys)) for keys in self._all()]
            if not opened:
                raise ConfigError(f"{self.path} has no keys; name the agent's key directory")
            if self._master_file and add:
                self._master_file.add_key()
            masters = self._master_file.masters() if self._master_file and keep_old else []
            for keys, plain in opened:
                for key_id, secret in plain.items():
                    self._wrap(keys, key_id, secret, masters)
                self._write(keys)
            if self._master_file and not keep_old:
                self._master_file.remove_old_keys()

    def _unwrap_all(self, keys: TenantKeys) -> dict[bytes, bytes]:
        return {key_id: self.unwrap(keys, key_id) for key_id in keys.wrapped}

    def _masters_in_use(self) -> list[bytes]:
        """Return those of this machine's master keys that open the directory."""
        check = self.read(_CHECK)
        for key_id, secret in self._unwrap_all(check).items():
            if self._master_file:
                own, context = self._master_file.masters(), _context(_CHECK, key_id)
                return [m for m in own if wrap_with(m, secret, context) in check.wrapped[key_id]]
        return []

    def _wrap(self, keys: TenantKeys, key_id: bytes, secret: bytes, masters: list[bytes]) -> None:
        """Wrap with each of ``masters``, or else with the service's newest key."""
        each = [wrap_with(master, secret, _context(keys.tenant, key_id)) for master in masters]
        keys.wrapped[key_id] = each or [self._ask(self._service.wrap, secret, keys.tenant, key_id)]
        if self.unwrap(keys, key_id) != secret:
            raise StorageError("the key service unwraps another key than it wrapped; repair it")

    def _ask(
        self, call: Callable[[bytes, bytes], bytes], data: bytes, tenant: str, key_id: bytes
    ) -> bytes:
        try:
            return bytes(memoryview(call(data, _context(tenant, key_id))))
        except ConfigError as error:
            raise ConfigError(f"tenant {tenant!r}: {error}" if tenant else str(error)) from None
        except Exception as error:  # the operator's code may raise anything
            raise StorageError(
                f"the key service has failed ({error!r}); check that it runs and has the master key"
            ) from error

    def _all(self) -> list[TenantKeys]:
        with self._explained():
            files = [path for path in self.path.iterdir() if _KEY_FILE.fullmatch(path.name)]
            return sorted(map(self._parse, files), key=lambda keys: keys.tenant)

    def _parse(self, path: Path) -> TenantKeys:
        try:
            saved = json.loads(path.read_bytes())
            wrapped = {
                bytes.fromhex(k["id"]): [*map(bytes.fromhex, (k["wrapped"], *k.get("newer", ())))]
                for k in saved["keys"]
            }
            if saved["format"] in _FORMATS and self.file_of(saved["tenant"]) == path:
                destroyed = list(map(bytes.fromhex, saved["destroyed"]))
                return TenantKeys(saved["tenant"], wrapped, destroyed)
        except (ValueError, LookupError, TypeError, AttributeError):
            pass
        raise StorageError(f"{path} is damaged or of a newer release; restore it, or upgrade")

    def _write(self, keys: TenantKeys) -> None:
        saved = {
            "format": _FORMATS[any(len(each) > 1 for each in keys.wrapped.values())],
            "tenant": keys.tenant,
            "keys": [
                {"id": at.hex(), "wrapped": oldest.hex()}
                | ({"newer": [each.hex() for each in newer]} if newer else {})
                for at, (oldest, *newer) in keys.wrapped.items()
            ],
            "destroyed": [key_id.hex() for key_id in keys.destroyed],
        }
        write_durably(self.file_of(keys.tenant), json.dumps(saved, indent=1) + "\n")

    @contextmanager
    def _locked(self) -> Iterator[None]:
        with self._explained():
            try:
                descriptor = create_private(self.path / "lock", self.path.stat())
            except FileExistsError:
                descriptor = os.open(self.path / "lock", os.O_RDWR)
            try:
                fcntl.flock(descriptor, fcntl.LOCK_EX)
                yield
            finally:
                os.close(descriptor)

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            raise StorageError(
                f"{error.filename or self.path}: the key directory cannot be used "
                f"({error.strerror}); check its path, owner and free space"
            ) from error


def _context(tenant: str, key_id: bytes) -> bytes:
    return f"kvlane key {key_id.hex()} {tenant}".encode()
