"""The backups in one target: their manifests, their packs, and the marks and locks beside them.

Packs and parts are written before the manifest that names them, and removed after it. So a listed
backup is whole, wherever its writer was killed.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from hashlib import sha256

from dpu_agent.backup.empty_target import none_in
from dpu_agent.backup.manifests import (
    HEAD_BYTES,
    Backup,
    entries_in,
    parse_backup,
    parse_part,
    parse_summary,
)
from dpu_agent.backup.pack_table import PackTable
from dpu_agent.backup.targets import BackupTarget
from dpu_agent.base.environment import THIS_MACHINE, Environment
from dpu_agent.core.block_entries import Entries
from dpu_agent.segments.direct_file import aligned_buffer
from kvlane.control.v1.backups_pb2 import BackupContents, BackupPart
from kvlane.control.v1.durability_pb2 import ListedBackup
from kvlane.errors import CapacityError, ConfigError, StorageError, StorageFormatError
from kvlane.limits import BACKUP_PART_BLOCKS, MAX_BACKUP_MANIFEST_BYTES, MAX_BACKUPS

BACKUPS, PACKS, VERIFIED, DAMAGED, LOCKS = "backups", "packs", "verified", "damaged", "locks"
SPARED, SUCCEEDED, PARTS = "spared", "succeeded", "parts"
_MARKS, _NEW = "marks", "new"
LoadEntries = Callable[[], Entries]
"""Reads the blocks of one part, or raises ``StorageFormatError``."""
_SALT_BYTES = 16
_ID = re.compile(r"[0-9]{8}-[0-9]{6}-[0-9]{3}")
_LOCK = re.compile(r"(\w+)\.(shared|alone)\.([0-9]{1,12})")
_RENEW_S, _STALE_S = 300, 1800
_EPOCH, _MS = datetime(1970, 1, 1, tzinfo=UTC), timedelta(milliseconds=1)


def made_ms(backup: str) -> int:
    """Return the time that an id stands for; 0 if it is no id."""
    with suppress(ValueError):
        if _ID.fullmatch(backup):
            return (datetime.strptime(f"{backup}Z", "%Y%m%d-%H%M%S-%f%z") - _EPOCH) // _MS
    return 0


@contextmanager
def _unusable(backup: str) -> Iterator[None]:
    try:
        yield
    except StorageFormatError as error:
        raise StorageFormatError(
            f"backup {backup} is unusable, because {error}; use another one, and remove this "
            f"with `kvlane backup prune --remove {backup}`"
        ) from None


class Repository:
    """``writer`` names an agent over its restarts, so that it takes its own old locks back."""

    def __init__(
        self, target: BackupTarget, writer: str = "", environment: Environment = THIS_MACHINE
    ) -> None:
        self.target, self._writer = target, writer
        self._environment = environment

    def ids(self, folder: str = BACKUPS) -> list[str]:
        """Return the ids, oldest first."""
        return sorted(filter(made_ms, self.target.list(folder)))

    def mark_as_new(self) -> None:
        """Note that the target is the right one, although it has no backup yet."""
        self.target.put(_MARKS, _NEW, b"")

    def ids_to_restore(self) -> list[str]:
        """Return the ids, or raise ``StorageError`` for an empty target that is not marked as new.

        Such a target may be a bare mount point, or a mistyped name.
        """
        if not (ids := self.ids()) and _NEW not in self.target.list(_MARKS):
            raise StorageError(none_in(self.target.url, "init --config FILE"))
        return ids

    def chosen(self, backup: str) -> str:
        """Return an id that exists; the empty one stands for the newest."""
        if not (ids := self.ids()):
            raise ConfigError(none_in(self.target.url))
        if backup and backup not in ids:
            raise ConfigError(f"there is no backup {backup[:64]!r}; see `kvlane backup list`")
        return backup or ids[-1]

    def next_id(self) -> str:
        """Return the present time, or a later one if the clock was ahead for another backup."""
        if len(ids := self.ids()) >= MAX_BACKUPS:
            raise CapacityError(f"the target has {len(ids)} backups; run `kvlane backup prune`")
        id_ms = max([self._environment.wall_ms(), *(made_ms(each) + 1 for each in ids[-1:])])
        return (_EPOCH + id_ms * _MS).strftime("%Y%m%d-%H%M%S-%f")[:-3]

    def listed(self) -> list[ListedBackup]:
        """Describe all backups by their summaries, and by the marks of damaged packs."""
        verified, head = set(self.ids(VERIFIED)), memoryview(bytearray(HEAD_BYTES))
        backups, damaged, spared = [], set(self.target.list(DAMAGED)), self.spared()
        for each in self.ids():
            if (nbytes := self.target.read(BACKUPS, each, head)) >= 0:
                backups.append(ListedBackup(id=each, is_spared=each in spared))
                try:
                    backups[-1].summary.CopyFrom(parse_summary(head[:nbytes])[0])
                    backups[-1].is_verified = each in verified
                    if damaged and (bad := self._packs_among(each, damaged)):
                        backups[-1].damage = f"packs are damaged: {len(bad)}"
                except StorageFormatError as error:
                    backups[-1].damage = error.cause
        return backups

    def _packs_among(self, backup: str, packs: set[str]) -> set[str]:
        found = set()
        for entries in self.checked_blocks(backup):
            found |= packs.intersection(name.hex() for name in entries["pack"].tolist())
        return found

    def log_ids(self, known: Mapping[str, bytes]) -> dict[str, bytes]:
        """Return the log's id of each backup; it is empty for an unusable one.

        Only the summaries of backups that are not ``known`` are read.
        """
        return {each: known.get(each) or self.log_id_of(each) for each in self.ids()}

    def log_id_of(self, backup: str) -> bytes:
        """Return the same for one backup."""
        head = memoryview(bytearray(HEAD_BYTES))
        try:
            return parse_summary(head[: max(self.target.read(BACKUPS, backup, head), 0)])[0].log_id
        except StorageFormatError:
            return b""

    def spared(self) -> list[str]:
        """Return the backups that may be the last with some lost blocks; no prune takes them."""
        return sorted({*self.ids(SPARED)}.intersection(self.ids()))

    def read(self, backup: str) -> Backup:
        """Return a backup's manifest, or raise ``StorageFormatError``."""
        nbytes = min(self.target.list(BACKUPS).get(backup, 0), MAX_BACKUP_MANIFEST_BYTES)
        raw = aligned_buffer(nbytes + 1)
        with _unusable(backup):
            return parse_backup(raw[: max(self.target.read(BACKUPS, backup, raw), 0)])

    def loaders(self, name: str, backup: Backup) -> list[LoadEntries]:
        """Return a loader for each part of a backup's blocks, in their order."""

        def load(part: BackupPart) -> Entries:
            with _unusable(name):
                return self.entries_of(part)

        rest, firsts = backup.entries, range(0, len(backup.entries), BACKUP_PART_BLOCKS)
        # A part that is not copied would keep all contents in memory.
        parts = (BackupPart.FromString(e.SerializeToString()) for e in backup.contents.block_parts)
        own = [rest[first : first + BACKUP_PART_BLOCKS].copy for first in firsts]
        return [*(partial(load, part) for part in parts), *own]

    def blocks_of(self, name: str, backup: Backup) -> Iterator[Entries]:
        """Yield a backup's blocks part by part, or raise ``StorageFormatError``."""
        return (load() for load in self.loaders(name, backup))

    def conversations_of(self, name: str, backup: Backup) -> Iterator[BackupContents]:
        """Yield a backup's conversations part by part, or raise ``StorageFormatError``."""
        for part in backup.contents.conversation_parts:
            with _unusable(name):
                contents = self._read_part(part)
            yield contents
        yield BackupContents(
            conversations=backup.contents.conversations, nodes=backup.contents.nodes
        )

    def require_usable(self, name: str) -> None:
        """Read a manifest with all its parts, and raise ``StorageFormatError`` for damage."""
        for _ in self.checked_blocks(name):
            pass

    def checked_blocks(self, name: str) -> Iterator[Entries]:
        """Check the parts with a backup's conversations, and then yield those with its blocks."""
        for _ in self.conversations_of(name, backup := self.read(name)):
            pass
        return self.blocks_of(name, backup)

    def entries_of(self, part: BackupPart) -> Entries:
        """Return the blocks of a part, or raise ``StorageFormatError``."""
        return entries_in(self._read_part(part))

    def _read_part(self, part: BackupPart) -> BackupContents:
        raw = aligned_buffer(min(part.size_bytes, MAX_BACKUP_MANIFEST_BYTES) + 1)
        nbytes = self.target.read(PARTS, part.sha256.hex(), raw)
        try:
            return parse_part(raw[: max(nbytes, 0)], part.sha256)
        except StorageFormatError:
            with suppress(StorageError):  # with any mark, ``listed`` reads the parts
                self.target.put(DAMAGED, part.sha256.hex(), b"")
            raise

    def put_part(self, contents: BackupContents) -> BackupPart:
        """Write a part for a manifest."""
        contents.salt = self._environment.random.randbytes(_SALT_BYTES)
        raw = contents.SerializeToString()
        part = BackupPart(sha256=sha256(raw).digest(), size_bytes=len(raw))
        self.target.put(PARTS, part.sha256.hex(), raw)
        return part

    def packs(self, without: Collection[str] = ()) -> PackTable:
        """List the packs."""
        return PackTable(self.target.pages(PACKS), without)

    def sound_packs(self) -> PackTable:
        """List the packs that are not known as damaged."""
        return self.packs(self.target.list(DAMAGED))

    def distrust(self, packs: Iterable[str]) -> None:
        """Mark packs as damaged, so that their blocks are sent again; no backup stays verified."""
        with suppress(StorageError):  # the target may be read-only
            for name in packs:
                self.target.put(DAMAGED, name, b"")
            for each in self.ids(VERIFIED):
                self.target.delete(VERIFIED, each)

    @contextmanager
    def locked(self, kind: str) -> Iterator[Callable[[bool], None]]:
        """Hold a ``shared`` lock, or one ``alone``. Gives ``renew(at_once)``, which may raise.

        A writer puts its lock and then lists the others, so of two rivals at least one sees the
        other. A lock is an empty object, which a full target still takes.
        """
        held, due_s = "", 0.0

        def renew(at_once: bool) -> None:
            nonlocal held, due_s
            if not at_once and self._environment.now_s() < due_s:
                return
            due_s, now_s = self._environment.now_s() + _RENEW_S, self._environment.wall_ms() // 1000
            if held and held not in self._locks():
                raise StorageError("another writer has taken this one's lock as stale; try again")
            self.target.put(LOCKS, held := f"{self._writer}.{kind}.{now_s}", b"")
            for other in filter(None, map(_LOCK.fullmatch, self._locks() - {held})):
                if other[1] == self._writer or int(other[3]) < now_s - _STALE_S:
                    self._end_lock(other[0])
                elif "alone" in (kind, other[2]):
                    raise StorageError(
                        f"another agent is using {self.target.url}; try again when it has ended, "
                        f"or {_STALE_S // 60} minutes after its death"
                    )

        try:
            renew(True)
            yield renew
        finally:
            with suppress(StorageError):
                if held:
                    self._end_lock(held)

    def remove_ended_locks(self) -> None:
        """Remove the locks that writers have ended without deleting them."""
        for name, nbytes in self.target.list(LOCKS).items():
            if nbytes and _LOCK.fullmatch(name):
                self.target.delete(LOCKS, name)

    def _locks(self) -> set[str]:
        return {name for name, nbytes in self.target.list(LOCKS).items() if not nbytes}

    def _end_lock(self, name: str) -> None:
        """Delete a lock. S3 keys that may not delete give it content instead."""
        try:
            self.target.delete(LOCKS, name)
        except StorageError:
            self.target.put(LOCKS, name, b"ended")
