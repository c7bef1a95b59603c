"""The catalogue: an SQLite database with a record for each conversation, and the tree of blocks.

It lies in a directory of the nvme tier, from the first change on. Without files it is in memory.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from itertools import chain, product
from pathlib import Path
from typing import Any

from dpu_agent.base.durable_files import sync_directory
from dpu_agent.features.conversations.serial_file import note_serial, noted_serial
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.errors import StorageError, StorageFormatError
from kvlane.limits import CONVERSATIONS_PER_PAGE

FILE, DRAFT = "conversations.db", "conversations.new"
NEVER_MS = 1 << 62
OWN, COPIES = f"used_ms < {NEVER_MS}", f"used_ms = {NEVER_MS}"
"""The conditions for the agent's own conversations, and for copies, which never expire."""
_VERSION, _APPLICATION = 1, int.from_bytes(b"KVCV", "big")
_SCHEMA = f"""
BEGIN;
PRAGMA application_id = {_APPLICATION};
PRAGMA user_version = {_VERSION};
CREATE TABLE conversations (
    id BLOB PRIMARY KEY, namespace TEXT, name TEXT, is_held INT, is_rival INT, blocks INT,
    created_ms INT, used_ms INT, due_ms INT, record BLOB
) WITHOUT ROWID;
CREATE INDEX by_name ON conversations (name);
CREATE INDEX by_use ON conversations (is_held, used_ms);
CREATE INDEX by_age ON conversations (is_held, created_ms);
CREATE INDEX by_due ON conversations (due_ms) WHERE due_ms < {NEVER_MS};
CREATE INDEX rivals ON conversations (name) WHERE is_rival;
CREATE TABLE nodes (
    id INTEGER PRIMARY KEY, root INT, parent INT, depth INT, refs INT, holds INT,
    stored_key BLOB, stored_length INT, key BLOB, start INT, size INT, length INT, tokens BLOB
);
CREATE INDEX by_key ON nodes (stored_key, parent);
CREATE INDEX garbage ON nodes (id) WHERE refs = 0;
COMMIT;
"""
_SERIAL = (
    "CREATE TABLE IF NOT EXISTS serial (number INT)",
    "INSERT INTO serial SELECT 0 WHERE NOT EXISTS (SELECT 1 FROM serial)",
)
"""Each transaction counts it up. Earlier releases made the table only with parity."""
_SETTINGS = (
    "locking_mode = EXCLUSIVE",  # so it maps no file, which a full disk would answer with SIGBUS
    "auto_vacuum = FULL",
    "journal_mode = WAL",
    "journal_size_limit = 4194304",
    "secure_delete = ON",
    "temp_store = MEMORY",
)
_HEADER_BYTES, _INSERTED_AT_ONCE = 72, 32


def catalogue_path(directories: Sequence[Path]) -> Path | None:
    """Return the catalogue's file, or raise ``StorageError`` if it is foreign or newer."""
    paths = [directory / FILE for directory in directories]
    found = [path for path in paths if os.path.lexists(path)]
    if len(found) > 1:
        raise StorageFormatError(f"{found[0]} and {found[1]} both exist; remove the foreign one")
    for path in found:
        try:
            with path.open("rb") as file:
                header = file.read(_HEADER_BYTES)
        except OSError as error:
            raise StorageError(
                f"{path} cannot be read ({error.strerror}); check its owner"
            ) from None
        # SQLite's file format, section 1.3. Both are 0 until the first checkpoint.
        version, application = (int.from_bytes(header[at : at + 4], "big") for at in (60, 68))
        is_ours = header.startswith(b"SQLite format 3") and application in (0, _APPLICATION)
        if header and not (is_ours and version <= _VERSION):
            raise unusable(path, "is damaged or of a newer release")
    return next(iter(found or paths), None)


def unusable(path: Path | None, cause: str) -> StorageFormatError:
    """Return the error for a catalogue that cannot be opened."""
    return StorageFormatError(
        f"{path} {cause}; restore it, upgrade, or remove it to give up all conversations"
    )


def remove_copy(directory: Path) -> None:
    """Remove the catalogue's files from a directory."""
    for name, suffix in product((FILE, DRAFT), ("", "-wal", "-journal")):
        (directory / f"{name}{suffix}").unlink(missing_ok=True)


def connect(path: Path | None, source: sqlite3.Connection | None = None) -> sqlite3.Connection:
    """Open or create a database, which is in memory without a path. It may copy a ``source``."""
    if path is not None:
        os.close(os.open(path, os.O_CREAT | os.O_RDWR, 0o600))
    db = sqlite3.connect(path or ":memory:", 0, isolation_level=None, check_same_thread=False)
    try:
        db.execute(f"PRAGMA {_SETTINGS[0]}")
        if source is not None:
            source.backup(db)
        for each in _SETTINGS[1:]:
            db.execute(f"PRAGMA {each}")
        if not db.execute("PRAGMA user_version").fetchone()[0]:
            db.executescript(_SCHEMA)
        if path is not None:
            sync_directory(path.parent)
    except BaseException:
        db.close()
        raise
    return db


def _add_serial(db: sqlite3.Connection) -> None:
    """Give a database the table of its serial, if it has none."""
    for statement in _SERIAL:
        db.execute(statement)


def serial_of(db: sqlite3.Connection) -> int:
    """Return the number of a database's transactions."""
    if not db.execute("SELECT 1 FROM sqlite_master WHERE name = 'serial'").fetchall():
        return 0
    return int(db.execute("SELECT coalesce(max(number), 0) FROM serial").fetchone()[0])


@contextmanager
def transaction_of(db: sqlite3.Connection, *, durable: bool) -> Iterator[None]:
    """Commit the changes inside, or none of them."""
    db.execute(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
    db.execute("BEGIN")
    try:
        yield
        db.execute("COMMIT")
    finally:
        if db.in_transaction:
            db.execute("ROLLBACK")


class Catalogue:
    """One thread uses it at a time."""

    def __init__(self, directories: Sequence[Path]) -> None:
        """Raise ``StorageError`` if the file is unusable."""
        self._path = path = catalogue_path(directories)
        self._lacks_file = path is not None and not path.exists()
        self._directories, self._has_serial = directories, False
        self.losses = 0
        """How often the catalogue was found older than its last acknowledged change."""
        self.lost_changes = 0
        """The changes that it then lacked, until a restore has brought what it can."""
        with self.explained():
            self._db = connect(None if self._lacks_file else path)
            if not self.has_file:
                _add_serial(self._db)
            self._check_serial()

    @property
    def has_file(self) -> bool:
        """Whether the catalogue lies in a file."""
        return self._path is not None and not self._lacks_file

    def close(self) -> None:
        """Release the file."""
        self._db.close()

    def follow_directories(self) -> None:
        """Replace the copies that lay in lost directories; a single file has none."""

    def scrub(self) -> int:
        """Replace the copies that are damaged, and count them."""
        return 0

    def causes(self) -> dict[str, str]:
        """Return the present conditions. Any thread may ask."""
        if not self.lost_changes:
            return {}
        return {"conversations_lost": f"{FILE} lacks its last {self.lost_changes} changes"}

    def _check_serial(self) -> None:
        if (lost := noted_serial(self._directories) - serial_of(self._db)) > 0:
            self.lost_changes = lost
            self.losses += 1

    def _note_synced(self) -> None:
        if self.has_file:
            with suppress(sqlite3.Error):  # the change is committed, and must not seem failed
                note_serial(self._directories, serial_of(self._db))

    def snapshot(self) -> sqlite3.Connection:
        """Return a copy in memory, which any thread may read."""
        return connect(None, self._db)

    @contextmanager
    def explained(self) -> Iterator[None]:
        """Turn the errors of SQLite and of Linux into ``StorageError``."""
        try:
            yield
        except (sqlite3.OperationalError, OSError) as error:
            raise StorageError(
                f"{self._path or 'the catalogue'} has failed ({error}); check the disk and its room"
            ) from error
        except sqlite3.DatabaseError as error:
            raise unusable(self._path, f"is damaged ({error})") from error

    @contextmanager
    def transaction(self, *, durable: bool = True) -> Iterator[None]:
        """Make the changes inside atomic. Unless ``durable``, a power failure may undo them."""
        if self._lacks_file:
            empty, self._db, self._lacks_file = self._db, connect(self._path), False
            empty.close()
        with transaction_of(self._db, durable=durable and self._path is not None):
            if not self._has_serial:
                _add_serial(self._db)
            yield
            self.run("UPDATE serial SET number = number + 1")
        self._has_serial = True
        if durable:
            self._note_synced()

    def run(self, statement: str, *values: object) -> list[Any]:
        """Run one statement, and return its rows."""
        return self._db.execute(statement, values).fetchall()

    def run_each(self, statement: str, rows: Sequence[Sequence[object]]) -> None:
        """Run one statement for each row of values."""
        self._db.executemany(statement, rows)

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
        return self.number("PRAGMA page_count") * self.number("PRAGMA page_size")

    def wipe_journal(self) -> None:
        """Remove the earlier states of pages, which may have dropped tokens."""
        self.run("PRAGMA wal_checkpoint(TRUNCATE)")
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
        """Return the next records of a tenant and a name; an empty one means any."""
        named = "name = ?2" if name else "?2 = ''"
        covered = "?1 IN ('', namespace) OR substr(namespace, 1, length(?1) + 1) = ?1 || '/'"
        where = f"({covered}) AND {named} AND {OWN} AND id > ?3 ORDER BY id"
        return self.records(f"{where} LIMIT {CONVERSATIONS_PER_PAGE}", tenant, name, after)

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
