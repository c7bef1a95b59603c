"""One copy of the catalogue: an SQLite database with its format, and its room on the disk."""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from itertools import product
from pathlib import Path
from typing import Any

import apsw

from dpu_agent.base.durable_files import reserve_room, sync_directory
from dpu_agent.conversations import checked_pages, page_sums
from dpu_agent.conversations.checked_pages import CHECKSUM_BYTES, PAGE_BYTES
from kvlane.errors import StorageError, StorageFormatError

FILE, DRAFT = "conversations.db", "conversations.new"
NEVER_MS = 1 << 62
DAMAGE = (apsw.CorruptError, apsw.NotADBError)
FAULTS = (apsw.Error, OSError, StorageError, UnicodeError, MemoryError)
"""All that a bad disk causes. Damage without checksums may show as the last two."""
_VERSION, _APPLICATION = 2, int.from_bytes(b"KVCV", "big")
_SCHEMA = f"""
PRAGMA page_size = {PAGE_BYTES};
PRAGMA auto_vacuum = FULL;
PRAGMA application_id = {_APPLICATION};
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
"""
_SERIAL = """
CREATE TABLE IF NOT EXISTS serial (number INT);
INSERT INTO serial SELECT 0 WHERE NOT EXISTS (SELECT 1 FROM serial);
"""
"""Each transaction counts it up. Earlier releases made the table only with parity."""
_COUNTED = {
    "kept": ("conversations", f"{{0}}.used_ms < {NEVER_MS}"),
    "held": ("conversations", f"{{0}}.is_held = 1 AND {{0}}.used_ms < {NEVER_MS}"),
    "copies": ("conversations", f"{{0}}.used_ms = {NEVER_MS}"),
    "forked": ("conversations", "{0}.is_rival"),
    "listed_blocks": ("nodes", "1"),
}
"""The table and the condition of each count. No UPDATE changes a row's conditions."""
_SETTINGS = """
PRAGMA locking_mode = EXCLUSIVE; -- so it maps no file, which a full disk would answer with SIGBUS
PRAGMA journal_mode = WAL;
PRAGMA secure_delete = ON;
PRAGMA temp_store = MEMORY;
PRAGMA recursive_triggers = ON; -- so a REPLACE counts the row that it deletes
"""
_FLAGS = apsw.SQLITE_OPEN_READWRITE | apsw.SQLITE_OPEN_CREATE | apsw.SQLITE_OPEN_URI
_HEADER_BYTES = 72
_CHECKPOINT_BYTES = 2 << 20
_LOG_BYTES = 3 * _CHECKPOINT_BYTES
"""The room of the write-ahead log: what waits for a checkpoint, and one step of a drop."""
_SPARE_BYTES = 256 << 10
"""The room for the pages that a drop or a release may add to an index."""


def _counting() -> str:
    """Return the statements for a table of counts in memory, which rollbacks undo too."""
    columns = (
        f"(SELECT count(*) FROM {table} WHERE {condition.format(table)}) AS {name}"
        for name, (table, condition) in _COUNTED.items()
    )
    statements = [f"CREATE TEMP TABLE counts AS SELECT {', '.join(columns)};"]
    events = ("INSERT", "NEW", "+"), ("DELETE", "OLD", "-")
    for table, (event, row, sign) in product(("conversations", "nodes"), events):
        changes = (
            f"{name} = {name} {sign} ({condition.format(row)})"
            for name, (counted, condition) in _COUNTED.items()
            if counted == table
        )
        statements.append(
            f"CREATE TEMP TRIGGER count_{event}_{table} AFTER {event} ON main.{table} "
            f"BEGIN UPDATE counts SET {', '.join(changes)}; END;"
        )
    return "\n".join(statements)


def unusable(path: Path | None, cause: str) -> StorageFormatError:
    """Return the error for a catalogue that cannot be read."""
    return StorageFormatError(
        f"{path} {cause}; restore it, upgrade, or remove it to give up all conversations"
    )


def has_checksums(path: Path) -> bool:
    """Read a file's header, and raise ``StorageError`` if it is foreign or newer."""
    try:
        with path.open("rb") as file:
            header = file.read(_HEADER_BYTES)
    except OSError as error:
        raise StorageError(f"{path} cannot be read ({error.strerror}); check its owner") from None
    # SQLite's file format, section 1.3. In version 1, both are 0 until the first checkpoint.
    version, application = (int.from_bytes(header[at : at + 4], "big") for at in (60, 68))
    is_ours = header.startswith(b"SQLite format 3") and application in (0, _APPLICATION)
    if not is_ours or version > _VERSION:
        raise unusable(path, "is damaged or of a newer release")
    # With two marks, no single fault turns the checks off.
    return version == _VERSION or any(header[20:21])


def lacks_sums(path: Path) -> bool:
    """Return whether a stale page of a file that is not open could pass as sound."""
    return bool(page_sums.PageSums(str(path)).unlisted(path.stat().st_size // PAGE_BYTES))


def has_copy(directory: Path) -> bool:
    """Return whether a directory has a file that is not empty."""
    try:
        return (directory / FILE).lstat().st_size > 0
    except FileNotFoundError:
        return False
    except OSError:
        return True  # opening it names the cause


def remove_copy(directory: Path, names: Sequence[str] = (FILE, DRAFT)) -> None:
    """Remove the catalogue's files from a directory."""
    for name, suffix in product(names, ("", "-wal", "-journal", page_sums.SUFFIX)):
        (directory / f"{name}{suffix}").unlink(missing_ok=True)


class Database:
    """One thread uses it at a time. Its methods raise ``FAULTS``."""

    def __init__(self, path: Path | None = None) -> None:
        """Open a file, or create an empty database in memory."""
        self.path = path
        self.lacks_checksums = path is not None and not has_checksums(path)
        self._has_serial = self._is_counting = False
        self._log_bytes = self._reserved_bytes = 0
        self._descriptor = -1
        """Closing a descriptor would end SQLite's lock, so this one stays open."""
        if path is None:
            self._db = apsw.Connection(":memory:", _FLAGS)
            self.run(_SCHEMA + _SERIAL + _SETTINGS)
            return
        vfs = None if self.lacks_checksums else checked_pages.NAME
        self._db = apsw.Connection(path.absolute().as_uri(), _FLAGS, vfs)
        try:
            self._descriptor = os.open(path, os.O_RDWR)
            self.run(_SETTINGS)
            self._db.set_wal_hook(self._note_log)  # in the place of SQLite's own checkpoints
            if not self.run("SELECT 1 FROM sqlite_master"):  # version 1, killed at its creation
                self.run(f"BEGIN; {_SCHEMA} PRAGMA user_version = 1; COMMIT")
            self._reserve_again()
        except BaseException:
            self.close()
            raise

    def close(self) -> None:
        """Release the file. After a failed checkpoint, the write-ahead log stays."""
        with suppress(*FAULTS):
            self._db.close()
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def execute(self, statement: str) -> Iterator[Any]:
        """Run a query, and return its rows one by one."""
        return self._db.execute(statement)

    def run(self, statement: str, values: Sequence[Any] = ()) -> list[Any]:
        """Run statements, and return their rows."""
        return self._db.execute(statement, values).fetchall()

    def run_each(self, statement: str, rows: Sequence[Sequence[Any]]) -> None:
        """Run one change for each row of values."""
        self._db.executemany(statement, rows)

    @property
    def serial(self) -> int:
        """The number of its transactions."""
        if not (self._has_serial or self.run("SELECT 1 FROM sqlite_master WHERE name = 'serial'")):
            return 0
        return int(self.run("SELECT coalesce(max(number), 0) FROM serial")[0][0])

    @property
    def nbytes(self) -> int:
        """The size of the database."""
        return int(self.run("PRAGMA page_count")[0][0]) * PAGE_BYTES

    def counts(self) -> dict[str, int]:
        """Return the counts of rows. Only the first call reads the rows; triggers do the rest."""
        if not self._is_counting:
            with self._db:
                self.run(_counting())
            self._is_counting = True
        return dict(zip(_COUNTED, self.run("SELECT * FROM temp.counts")[0], strict=True))

    def has_unlisted_pages(self) -> bool:
        """Return whether the list of checksums has lost entries."""
        if self.path is None or self.lacks_checksums or not lacks_sums(self.path):
            return False
        with suppress(apsw.FullError):  # a kill may have ended a checkpoint before its list
            self._checkpoint("PASSIVE")
        return lacks_sums(self.path)

    def check(self) -> None:
        """Read all pages from the disk, and raise one of ``DAMAGE`` for a bad one."""
        self._checkpoint("PASSIVE")
        self._db.release_memory()
        if (found := self.run("PRAGMA integrity_check(1)")[0][0]) != "ok":
            raise apsw.CorruptError(" ".join(found.split()))

    def repair_sums(self) -> None:
        """Write the list of checksums again after a ``check``, with its unlisted pages."""
        self._db.file_control("main", checked_pages.REPAIR_SUMS, 0)

    # Transactions

    def begin(self, *, durable: bool) -> None:
        """Begin a transaction. Unless ``durable``, a power failure may undo it."""
        if self._log_bytes >= _CHECKPOINT_BYTES:
            with suppress(apsw.FullError):  # on a file system that reserves no room
                self._checkpoint("TRUNCATE" if self._log_bytes > _LOG_BYTES else "PASSIVE")
        self.run(f"PRAGMA synchronous = {'FULL' if durable else 'NORMAL'}")
        self.run("BEGIN")
        if not self._has_serial:
            self.run(_SERIAL)

    def commit(self) -> None:
        """Count the serial up, and commit. A change without room for its checkpoint fails."""
        self.run("UPDATE serial SET number = number + 1")
        self._reserve(self.nbytes)
        self.run("COMMIT")
        self._has_serial = True

    def roll_back(self) -> None:
        """Undo the transaction, if there is one."""
        with suppress(apsw.ConnectionClosedError):
            if self._db.in_transaction:
                self.run("ROLLBACK")

    def wipe_log(self) -> None:
        """Remove the earlier states of pages."""
        self._checkpoint("TRUNCATE")

    def _note_log(self, _db: apsw.Connection, _name: str, pages: int) -> int:
        self._log_bytes = pages * PAGE_BYTES
        return apsw.SQLITE_OK

    def _checkpoint(self, mode: str) -> None:
        try:
            self.run(f"PRAGMA wal_checkpoint({mode})")
            self._log_bytes = 0
        finally:
            self._reserve_again()

    # Room

    def require_room(self) -> None:
        """Raise ``OSError`` if new rows could take the room that a drop needs."""
        self._reserve(self.nbytes + _SPARE_BYTES)

    def _reserve(self, nbytes: int) -> None:
        if self.path is not None and nbytes > self._reserved_bytes:
            reserve_room(self._descriptor, nbytes)
            self._reserved_bytes = nbytes

    def _reserve_again(self) -> None:
        """A checkpoint cuts the files, which frees their room."""
        if self.path is None:
            return
        self._reserved_bytes = 0
        with suppress(OSError):
            self._reserve(os.fstat(self._descriptor).st_size + _SPARE_BYTES)
        with suppress(OSError), open(f"{self.path}-wal", "r+b") as log:
            reserve_room(log.fileno(), _LOG_BYTES)

    # Copies

    def snapshot(self) -> Database:
        """Return a copy in memory."""
        copy = Database()
        with copy._db.backup("main", self._db, "main") as backup:
            backup.step()
        return copy

    def copied_to(self, directory: Path) -> Database:
        """Replace another directory's copy by one of this database, and open it."""
        with self._drafted_in(directory):
            remove_copy(directory, [FILE])
        return Database(directory / FILE)

    def upgrade(self) -> None:
        """Replace the file by one with checksums, and close it. It must be opened again."""
        assert self.path is not None
        with closing(self), self._drafted_in(self.path.parent):
            self.wipe_log()  # the new file must never meet frames of the old one
            self.close()

    @contextmanager
    def _drafted_in(self, directory: Path) -> Iterator[None]:
        """Write a copy, and give it the catalogue's name after the work inside."""
        draft = directory / DRAFT
        remove_copy(directory, [DRAFT])
        try:
            draft.touch(0o600)
            uri = f"{draft.absolute().as_uri()}?vfs={checked_pages.NAME}"
            reserved = ctypes.c_int(CHECKSUM_BYTES)
            self._db.file_control(
                "main", apsw.SQLITE_FCNTL_RESERVE_BYTES, ctypes.addressof(reserved)
            )
            self.run("VACUUM INTO ?", [uri])
            with closing(apsw.Connection(uri, _FLAGS)) as db:
                db.execute(f"PRAGMA user_version = {_VERSION}; {_SERIAL} {_SETTINGS}").fetchall()
            with draft.open("rb") as file:
                os.fsync(file.fileno())
            yield
            # The checksums come first. A former file is gone, or is of version 1 and reads none.
            (sums := directory / (FILE + page_sums.SUFFIX)).unlink(missing_ok=True)
            with suppress(FileNotFoundError):  # the disk has refused it
                (directory / (DRAFT + page_sums.SUFFIX)).replace(sums)
            sync_directory(directory)
            draft.replace(directory / FILE)
            sync_directory(directory)
        finally:
            remove_copy(directory, [DRAFT])
