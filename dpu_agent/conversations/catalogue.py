"""The catalogue: an SQLite database with a record for each conversation, and the tree of blocks.

It lies in a directory of the nvme tier, from the first change on. Without files it is in memory.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from itertools import chain
from pathlib import Path
from typing import Any

import apsw

from dpu_agent.base import witness_file
from dpu_agent.conversations.checked_pages import find_damage, has_unlisted_pages
from dpu_agent.conversations.database import (
    DAMAGE,
    FAULTS,
    FILE,
    NEVER_MS,
    Database,
    has_checksums,
    has_copy,
    unusable,
)
from dpu_agent.conversations.page_sums import SUFFIX
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.customers import BY_SALT, customer_label, named_customer
from kvlane.errors import StorageError, StorageFormatError
from kvlane.limits import CONVERSATIONS_PER_PAGE

OWN, COPIES = f"used_ms < {NEVER_MS}", f"used_ms = {NEVER_MS}"
"""The conditions for the agent's own conversations, and for copies, which never expire."""
SERIAL_FILE = "conversations.serial"
"""It has the serial of the last synced change. A catalogue that is behind it has lost changes."""
CONSENT_FILE = "conversations.accept"
"""The operator creates it, so that one start takes pages that nothing can show to be stale."""
_INSERTED_AT_ONCE = 32
_TIME_FILE, _TIME_GRAIN_MS = "conversations.time", 10_000
_log = logging.getLogger(__name__)


def catalogue_path(directories: Sequence[Path]) -> Path | None:
    """Return the catalogue's file, or raise ``StorageError`` if it is foreign or newer."""
    paths = [directory / FILE for directory in directories]
    found = [path for path in paths if has_copy(path.parent)]
    if len(found) > 1:
        raise StorageFormatError(f"{found[0]} and {found[1]} both exist; remove the foreign one")
    for path in found:
        has_checksums(path)
    return next(iter(found or paths), None)


def require_sound(directories: Sequence[Path]) -> None:
    """Read the file of a catalogue without mirrors, and raise ``StorageError`` for damage."""
    path = catalogue_path(directories)
    if not (path and has_copy(path.parent) and has_checksums(path)):
        return
    if damage := find_damage(path):
        raise unusable(path, f"is damaged ({damage})")
    if has_unlisted_pages(path) and not _has_consent(directories):
        raise _unverified(path)


def _has_consent(directories: Sequence[Path]) -> bool:
    return any(os.path.exists(each / CONSENT_FILE) for each in directories)


def _unverified(path: Path) -> StorageError:
    return StorageError(
        f"{path}{SUFFIX} is missing or damaged, so a write that the disk has lost would go "
        f"unnoticed; run `touch {path.with_name(CONSENT_FILE)}` to take the pages as they are. If "
        f"you distrust the disk, move {FILE} away, start the agent and restore a backup, which "
        f"gives up all commits since"
    )


def upgraded(db: Database) -> Database:
    """Give a file of version 1 its checksums. If the disk refuses that, it serves as it is."""
    if not db.lacks_checksums:
        return db
    try:
        db.upgrade()
    except FAULTS as error:
        _log.warning("%s gets no checksums before the next start (%s)", db.path, error)
    return Database(db.path)


class Catalogue:
    """One thread uses it at a time."""

    def __init__(self, directories: Sequence[Path]) -> None:
        """Raise ``StorageError`` if the file is unusable. The opening changes no serial."""
        self._path = path = catalogue_path(directories)
        self._directories = directories
        self.losses = 0
        """How often the catalogue was found damaged, or older than its last acknowledged change."""
        self.on_loss: Callable[[], None] = lambda: None
        """Called after ``losses`` has risen, and before any write."""
        self.lost_changes = 0
        """The changes that it then lacked, until a restore has brought what it can."""
        self.damage = ""
        """The damage that no mirror could repair, until a scrub finds none."""
        self._is_unverified = False
        """Whether it has taken pages that nothing could show to be stale."""
        self._is_opening = True
        self._noted_ms = 0
        with self.explained(), ExitStack() as on_failure:
            self._db = upgraded(Database(path if path and has_copy(path.parent) else None))
            on_failure.callback(self._db.close)
            if self._db.has_unlisted_pages():
                self._take_unlisted(self._db)
            self._check_serial()
            if self._is_unverified:
                with suppress(apsw.FullError):
                    self.scrub()  # most stale pages contradict others
            on_failure.pop_all()
        self._end_opening()

    def _take_unlisted(self, db: Database) -> None:
        """Count a loss for pages that nothing confirms. An opening needs consent for that."""
        assert db.path is not None
        if self._is_opening and not _has_consent(self._directories):
            raise _unverified(db.path)
        self._note_unverified()

    def _end_opening(self) -> None:
        self._is_opening = False
        if _has_consent(self._directories):  # an earlier opening of this start may have used it
            self._note_unverified()

    def _note_unverified(self) -> None:
        if not self._is_unverified:
            self._is_unverified = True
            self._count_loss()

    def spend_consent(self) -> None:
        """Remove the operator's consent, once the loss is recorded."""
        for directory in self._directories:
            with suppress(OSError):
                (directory / CONSENT_FILE).unlink()

    def note_time(self, now_ms: int) -> None:
        """Note now and then until when the agent has run."""
        if self._db.path is not None and abs(now_ms - self._noted_ms) >= _TIME_GRAIN_MS:
            witness_file.note(self._db.path.with_name(_TIME_FILE), now_ms)
            self._noted_ms = now_ms

    def last_time_ms(self) -> int:
        """Return the last note or use of a conversation, whichever is later; 0 for neither."""
        if self._db.path is None:
            return 0
        with self.explained():
            rows = self.run(f"SELECT max(used_ms) FROM conversations WHERE {OWN}")
        return max(witness_file.noted(self._db.path.with_name(_TIME_FILE)), int(rows[0][0] or 0))

    @property
    def has_file(self) -> bool:
        """Whether the catalogue lies in a file."""
        return self._db.path is not None

    def close(self) -> None:
        """Release the file."""
        self._db.close()

    def follow_directories(self) -> None:
        """Write the file again if it was removed, before more commits go into the open one."""
        if self._path is None or not self.has_file or os.path.lexists(self._path):
            return
        _log.warning("%s was removed, and is written again", self._path)
        removed, self._db = self._db, self._db.snapshot()
        removed.close()
        self._create_file()

    def _create_file(self) -> None:
        assert self._path is not None
        in_memory, self._db = self._db, self._db.copied_to(self._path.parent)
        in_memory.close()

    def scrub(self) -> int:
        """Read all pages, replace the copies that are damaged, and count those. See ``damage``."""
        if self._path is None or not self.has_file:
            return 0
        try:
            self.follow_directories()
            if not has_copy(self._path.parent):
                raise apsw.CorruptError("it is empty")
            self._db.check()
            self._db.repair_sums()
            self.damage = ""
        except DAMAGE as error:
            self._note_damage(error)
        return 0

    def call_on_loss(self, on_loss: Callable[[], None]) -> None:
        """Have ``on_loss`` called from now on."""
        self.on_loss = on_loss

    def note_restore(self) -> None:
        """Note that a restore has made up for the lost changes."""
        self.lost_changes = 0

    def causes(self) -> dict[str, str]:
        """Return the present conditions. Any thread may ask."""
        causes = {"conversations_damaged": self.damage} if self.damage else {}
        if self.lost_changes:
            causes["conversations_lost"] = f"{FILE} lacks its last {self.lost_changes} changes"
        if self._is_unverified:
            causes["conversations_unverified"] = (
                f"the pages of {FILE} were taken without {FILE}{SUFFIX}, so a write that the disk "
                f"has lost may go unnoticed"
            )
        return causes

    def _check_serial(self) -> None:
        """Compare the catalogue with its witnesses, and repair those."""
        paths = [each / SERIAL_FILE for each in self._directories]
        noted = max(map(witness_file.noted, paths), default=0)
        for path in paths:
            if witness_file.noted(path) < noted:
                witness_file.note(path, noted)
        if (lost := noted - self._db.serial) > 0:
            self.lost_changes = lost
            self._count_loss()

    def _note_damage(self, cause: object) -> None:
        is_new, self.damage = not self.damage, f"{self._path} is damaged ({cause})"
        if is_new:
            self._count_loss()

    def _count_loss(self) -> None:
        self.losses += 1
        self.on_loss()

    def _note_synced(self) -> None:
        if self.has_file:
            with suppress(apsw.Error):  # the change is committed, and must not seem failed
                serial = self._db.serial
                for directory in self._directories:
                    witness_file.note(directory / SERIAL_FILE, serial)

    def _on_sound_copy[T](self, step: Callable[[], T]) -> T:
        """Take a step that reads pages. Only mirrors can take it again after damage."""
        return step()

    @contextmanager
    def explained(self) -> Iterator[None]:
        """Turn the errors of SQLite and of Linux into ``StorageError``."""
        try:
            yield
        except DAMAGE as error:
            self._note_damage(error)
            raise unusable(self._path, f"is damaged ({error})") from error
        except (apsw.Error, OSError) as error:
            raise StorageError(
                f"{self._path or 'the catalogue'} has failed ({error}); check the disk and its room"
            ) from error

    @contextmanager
    def transaction(self, *, durable: bool = True) -> Iterator[None]:
        """Make the changes inside atomic. Unless ``durable``, a power failure may undo them."""
        if self._path is not None and not self.has_file:
            self._create_file()
        try:
            self._db.begin(durable=durable)
            yield
            self._db.commit()
        finally:
            self._db.roll_back()
        if durable:
            self._note_synced()

    def run(self, statement: str, *values: object) -> list[Any]:
        """Run one statement, and return its rows."""
        return self._db.run(statement, values)

    def run_each(self, statement: str, rows: Sequence[Sequence[object]]) -> None:
        """Run one statement for each row of values."""
        self._db.run_each(statement, rows)

    def insert(self, table: str, rows: Sequence[Sequence[object]]) -> None:
        """Add rows, many in one statement, because each statement gives up Python's lock."""
        for first in range(0, len(rows), _INSERTED_AT_ONCE):
            some = rows[first : first + _INSERTED_AT_ONCE]
            places = ",".join([f"({','.join('?' * len(some[0]))})"] * len(some))
            self.run(f"INSERT INTO {table} VALUES {places}", *chain.from_iterable(some))

    def number(self, statement: str, *values: object) -> int:
        """Return the one number that a statement selects; 0 for none."""
        return next((row[0] or 0 for row in self.run(statement, *values)), 0)

    @property
    def nbytes(self) -> int:
        """The size of the database."""
        return self._on_sound_copy(lambda: self._db.nbytes)

    def counts(self) -> dict[str, int]:
        """Return the numbers of conversations and of nodes. No transaction may be open."""
        return self._on_sound_copy(lambda: self._db.counts())

    def require_room(self) -> None:
        """Raise ``OSError`` if new rows could take the room on the disk that a drop needs."""
        self._on_sound_copy(lambda: self._db.require_room())

    def wipe_journal(self) -> None:
        """Remove the earlier states of pages, which may have dropped tokens."""
        self._db.wipe_log()
        self._note_synced()

    # Records

    def records(self, where: str, *values: object) -> list[ConversationRecord]:
        """Return the records that meet a condition, which is no user's text."""
        rows = self.run(f"SELECT record FROM conversations WHERE {where}", *values)
        return [ConversationRecord.FromString(raw) for (raw,) in rows]

    def load(self, conversation: bytes) -> ConversationRecord | None:
        """Return the record with this id."""
        return next(iter(self.records("id = ?", conversation)), None)

    def page(self, tenant: str, name: str, after: bytes) -> list[ConversationRecord]:
        """Return the next records of a tenant or customer, and a name; an empty one means any."""
        named = "name = ?2" if name else "?2 = ''"
        covered = "?1 IN ('', namespace) OR substr(namespace, 1, length(?1) + 1) = ?1 || '/'"
        by_salt = f"instr(namespace, ?5) = 1 AND namespace GLOB '*{BY_SALT}'"
        labelled = f"instr(name, ?4) = 1 AND {by_salt}"
        where = f"({covered} OR {labelled}) AND {named} AND {OWN} AND id > ?3 ORDER BY id"
        label, above = customer_label(named_customer(tenant)), tenant[: tenant.find("/") + 1]
        values = tenant, name, after, f"{label}/", above
        return self.records(f"{where} LIMIT {CONVERSATIONS_PER_PAGE}", *values)

    def save(self, record: ConversationRecord, blocks: int, due_ms: int) -> None:
        """Write a record. At ``due_ms`` its hold ends, or it expires by its own terms."""
        facts = record.facts
        is_rival = facts.is_rival and not record.copy_of
        row = facts.id, facts.namespace, facts.name, bool(facts.leases), is_rival, blocks
        times = facts.created_ms, facts.used_ms, due_ms
        if record.copy_of:
            times = NEVER_MS, NEVER_MS, due_ms if facts.leases else NEVER_MS
        statement = "REPLACE INTO conversations VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"
        self.run(statement, *row, *times, record.SerializeToString())

    def delete(self, conversation: bytes) -> None:
        """Remove a record."""
        self.run("DELETE FROM conversations WHERE id = ?", conversation)
