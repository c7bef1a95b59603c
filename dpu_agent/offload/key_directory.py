"""The directory of wrapped data keys: one JSON file for each namespace, which calls it tenant.

Agents and ``kvlane keys`` share it. No failure here is a ``CodecError``, which would delete blocks.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from dpu_agent.base.durable_files import sync_directory
from dpu_agent.base.tenant_names import names_of
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.frames import KEY_ID_BYTES
from dpu_agent.offload.key_index import KeyIndex
from dpu_agent.offload.key_service import MasterKeyFile, open_key_service, wrap_with
from dpu_agent.offload.tenant_key_files import KeyFiles
from dpu_agent.offload.tenant_keys import TenantKeys as TenantKeys
from kvlane.customers import labelled_customer, named_customer
from kvlane.errors import ConfigError, StorageError

_DATA_KEY_BYTES = 32
_CHECK = ""
"""No tenant has this name. Its key reveals a wrong master key before any tenant has a key."""
_FEW_FILES = 64
KeyIds = Mapping[str, Iterable[bytes]]


class DestroyedIds:
    """The ids of a directory's destroyed keys. A question looks only at the file of its key."""

    def __init__(self, files: KeyFiles) -> None:
        self._files = files

    def __contains__(self, key_id: object) -> bool:
        tenant = self._files.index.tenant_of(key_id) if isinstance(key_id, bytes) else None
        return tenant is not None and key_id in self._files.current(tenant).destroyed

    def are_none(self) -> bool:
        """Return True if a look at a few files shows that no key is destroyed."""
        index = self._files.index
        if index.destroyed_count or len(index) > _FEW_FILES:
            return False
        return not any(keys.destroyed for keys in self._files.refresh())


class KeyDirectory:
    """Creates, reads, rotates and destroys data keys."""

    def __init__(self, config: OffloadConfig) -> None:
        self.config = config
        self.path = Path(config.key_directory).absolute()
        self._service = open_key_service(config)
        self._master_file = self._service if isinstance(self._service, MasterKeyFile) else None
        index = KeyIndex(compares_wrappings=self._master_file is not None)
        self.files = KeyFiles(self.path, self._unwrap_all, index)
        self.file_of, self.read = self.files.file_of, self.files.read
        self.destroyed, self.sync = DestroyedIds(self.files), self.files.sync
        self.lacks_foreign = False
        """Whether another node has had a key that this directory could not get."""

    def note_foreign(self) -> None:
        """Set ``lacks_foreign``."""
        self.lacks_foreign = True

    def prepare(self, *, may_create_master: bool = False) -> None:
        """Create the directory if it is missing, and check all its keys, and repair its files."""
        master = self._master_file
        if master and not may_create_master:
            master.read()
        with self.files.explained():
            missing = [path for path in (self.path, *self.path.parents) if not path.exists()]
            self.path.mkdir(0o700, parents=True, exist_ok=True)
            for path in missing:
                sync_directory(path.parent)
        if master and may_create_master:
            with self.files.locked():
                if not master.path.exists() and not self.files.read_all():
                    master.add_key()
        for keys in self.files.read_all():
            self._unwrap_all(keys)
        if not self.is_prepared():
            self.add_key(_CHECK, only_first=True)
        self.files.retry()

    def is_prepared(self) -> bool:
        """Return False for a directory that is new, lost or not mounted."""
        return bool(self.read(_CHECK).wrapped)

    def tenants(self) -> list[TenantKeys]:
        """Return every tenant's keys, sorted by name."""
        return [keys for keys in self.files.read_all() if keys.tenant != _CHECK]

    def destroyed_ids(self) -> frozenset[bytes]:
        """Return the ids of all destroyed keys. This looks at every file."""
        return frozenset().union(*(keys.destroyed for keys in self.files.refresh()))

    def covered_by(self, tenant: str, needed: KeyIds | None = None) -> list[TenantKeys]:
        """Return a tenant's or customer's keys by namespace. Lost ``needed`` keys count too."""
        found = {keys.tenant: keys for keys in self.tenants()}
        for name, ids in (needed or {}).items():
            keys = found.setdefault(name, TenantKeys(name))
            keys.wrapped |= {lost: [] for lost in set(ids) - keys.ids}
        customer = named_customer(tenant)
        return [
            keys
            for name, keys in found.items()
            if tenant in names_of(name) or labelled_customer(name) == customer
        ]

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
        with self.files.locked():
            in_use = self._masters_in_use()
            keys = self.read(tenant)
            if not (only_first and keys.wrapped):
                key_id = secrets.token_bytes(KEY_ID_BYTES)
                self._wrap(keys, key_id, secrets.token_bytes(_DATA_KEY_BYTES), in_use)
                self.files.write(keys)
            return keys.epoch

    def merge(self, saved: KeyDirectory) -> int:
        """Add and count the data keys that only a saved copy has. No key is removed or revived."""
        if not saved.is_prepared():
            raise ConfigError(f"{saved.path} has no keys; name a copy of the key directory")
        with self.files.locked():
            in_use, added = self._masters_in_use(), 0
            for theirs in saved.tenants():
                own = self.read(theirs.tenant)
                known = own.ids
                destroyed = [each for each in theirs.destroyed if each not in known]
                merged = TenantKeys(own.tenant, {}, [*own.destroyed, *destroyed])
                for key_id in theirs.wrapped:
                    if key_id in own.wrapped:
                        merged.wrapped[key_id] = own.wrapped[key_id]
                    elif key_id not in known:
                        self._wrap(merged, key_id, saved.unwrap(theirs, key_id), in_use)
                        added += 1
                merged.wrapped |= own.wrapped  # keys that only this directory has are the newest
                self.files.write(merged)
            return added

    def adopt(self, theirs: TenantKeys) -> None:
        """Take another node's keys and destructions. Then raise if some key does not open here."""
        own = self.files.current(theirs.tenant)
        merged, refusal = self._merged(own, theirs)
        if merged is not None:
            if not self.is_prepared():
                raise StorageError(f"{self.path} has no keys; mount or restore it")
            with self.files.locked():  # a rotation may have removed a master key meanwhile
                merged, refusal = self._merged(self.read(theirs.tenant), theirs)
                if merged is not None:
                    self.files.write(merged)
        if refusal is not None:
            self.note_foreign()
            raise refusal

    def _merged(
        self, own: TenantKeys, theirs: TenantKeys
    ) -> tuple[TenantKeys | None, ConfigError | None]:
        """Return the united keys unless they are the own, and why one was left out."""
        taken, refusal = TenantKeys(own.tenant, {}, theirs.destroyed), None
        for key_id, wrappings in theirs.wrapped.items():
            if key_id in own.wrapped:
                taken.wrapped[key_id] = own.wrapped[key_id]
            if key_id not in own.destroyed and wrappings != own.wrapped.get(key_id):
                try:
                    if self._are_newer(theirs, own, key_id):
                        taken.wrapped[key_id] = wrappings
                except ConfigError as error:
                    refusal = refusal if key_id in own.wrapped else error
        # The side that has rotated more often decides which key encrypts.
        merged = (
            taken.united(own) if taken.lead_over(own) > own.lead_over(taken) else own.united(taken)
        )
        merged.wrapped |= {at: each for at, each in taken.wrapped.items() if at in merged.wrapped}
        is_same = merged.wrapped == own.wrapped and merged.ids == own.ids
        return None if is_same else merged, refusal

    def _are_newer(self, theirs: TenantKeys, own: TenantKeys, key_id: bytes) -> bool:
        """Compare the wrappings of a key. Raise ``ConfigError`` if theirs do not open."""
        rank = self._rank(theirs, key_id)
        with suppress(ConfigError):
            return key_id not in own.wrapped or rank > self._rank(own, key_id)
        return True

    def _rank(self, keys: TenantKeys, key_id: bytes) -> tuple[int, ...]:
        """Each step of a master key's rotation raises this: it adds a wrapping, or removes one."""
        secret, wrappings = self.unwrap(keys, key_id), keys.wrapped[key_id]
        masters = self._master_file.read() if self._master_file else {}
        for epoch in sorted(masters, reverse=True):
            wrapping = wrap_with(masters[epoch], secret, _context(keys.tenant, key_id))
            if wrapping in wrappings:
                older = wrappings.index(wrapping)
                return epoch, len(wrappings) - older, -older
        return ()

    def destroy(self, tenant: str, needed: KeyIds | None = None) -> int:
        """Destroy the keys of a tenant's namespaces, and count them. This needs no master key."""
        with self.files.locked():
            if not (covered := self.covered_by(tenant, needed)):
                raise ConfigError(f"tenant {tenant!r} has no keys; see `kvlane keys list`")
            for keys in covered:
                self.files.write(TenantKeys(keys.tenant, {}, [*keys.destroyed, *keys.wrapped]))
            self.files.require_mirrors()
            return sum(len(keys.wrapped) for keys in covered)

    def rotate_master(self, *, keep_old: bool = False, add: bool = True) -> None:
        """Wrap all data keys anew. The old master key goes last, so a crash loses nothing.

        With ``keep_old`` each master key opens them, so members with the old file go on.
        """
        with self.files.locked():
            opened = [(keys, self._unwrap_all(keys)) for keys in self.files.read_all()]
            if not opened:
                raise ConfigError(f"{self.path} has no keys; name the agent's key directory")
            if self._master_file and add:
                self._master_file.add_key()
            masters = self._master_file.masters() if self._master_file and keep_old else []
            for keys, plain in opened:
                for key_id, secret in plain.items():
                    self._wrap(keys, key_id, secret, masters)
                self.files.write(keys)
            self.files.require_mirrors()
            if self._master_file and not keep_old:
                self._master_file.remove_old_keys()

    def _unwrap_all(self, keys: TenantKeys) -> dict[bytes, bytes]:
        return {key_id: self.unwrap(keys, key_id) for key_id in keys.wrapped}

    def _masters_in_use(self) -> list[bytes]:
        """Return those of this machine's master keys that open the directory."""
        check = self.read(_CHECK)
        if (key_id := next(iter(check.wrapped), None)) is None:  # each node may have added one
            return []
        secret, context = self.unwrap(check, key_id), _context(_CHECK, key_id)
        own = self._master_file.masters() if self._master_file else []
        return [each for each in own if wrap_with(each, secret, context) in check.wrapped[key_id]]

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


def _context(tenant: str, key_id: bytes) -> bytes:
    return f"kvlane key {key_id.hex()} {tenant}".encode()
