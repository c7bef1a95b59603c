"""The catalogue above a log with parity: a copy in one directory more than may be lost.

Each transaction is repeated on all copies, and counts up their serial. The copy with the highest
serial is the newest. A failed copy is replaced in another sound directory, or tried again later.
"""

from __future__ import annotations

import logging
import marshal
import sqlite3
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from hashlib import blake2b
from pathlib import Path
from typing import Any

from dpu_agent.base.environment import THIS_MACHINE, Environment
from dpu_agent.features.conversations.catalogue import (
    DRAFT,
    FILE,
    Catalogue,
    catalogue_path,
    connect,
    remove_copy,
    transaction_of,
    unusable,
)
from kvlane.errors import StorageError

_FAULTS = (sqlite3.DatabaseError, OSError, StorageError, UnicodeError, MemoryError)
_RETRY_S = 5.0
_log = logging.getLogger(__name__)


class MirroredCatalogue(Catalogue):
    """Reads go to the first copy."""

    def __init__(
        self, sound: Callable[[], list[Path]], parity: int, environment: Environment = THIS_MACHINE
    ) -> None:
        """``sound()`` returns the directories that are not lost."""
        super().__init__(())
        self._now_s = environment.now_s
        self._sound, self._wanted = sound, parity + 1
        self._copies: dict[Path, sqlite3.Connection] = {}
        self._changes: list[tuple[str, Sequence[Sequence[object]]]] | None = None
        self._is_suspect, self._directories = False, sound()
        self._lack, self._retry_at_s = "", 0.0
        """The cause for which a sound directory has no copy, and the time of the next try."""
        with self.explained():
            self.scrub()
            if not self._copies:
                self._check_serial()

    def scrub(self) -> int:
        """Read all copies from the disks, keep the newest that most agree on, replace others."""
        paths = [each for each in self._sound() if (each / FILE).exists()]
        if not paths:
            return 0
        self.close()
        opened = {path: found for path in paths if (found := _examined(path))}
        if not opened:
            raise unusable(paths[0] / FILE, "is damaged in all its copies")
        votes = Counter(state for _, state in opened.values())
        best = max(votes, key=lambda state: (state[0], votes[state]))
        for path, (db, state) in opened.items():
            if state == best:
                self._copies[path] = db
            else:
                db.close()
        self._is_suspect, replaced = False, len(paths) - len(self._copies)
        self._place()
        self._check_serial()
        return replaced

    def causes(self) -> dict[str, str]:
        """Return the present conditions. Any thread may ask."""
        return super().causes() | ({"mirror_missing": self._lack} if self._lack else {})

    def follow_directories(self) -> None:
        """Replace the copies that lay in lost directories, or have failed."""
        if self._is_suspect:
            self.scrub()
        is_due = bool(self._lack) and self._now_s() >= self._retry_at_s
        if self._copies and (is_due or self._directories != self._sound()):
            self._place()

    def _place(self) -> None:
        """Close the copies in lost directories, make the missing ones, and remove all others."""
        self._directories = sound = self._sound()
        failures = []
        kept = {path: db for path, db in self._copies.items() if path in sound}
        source = next(iter((kept or self._copies).values()), self._db)
        for path in [each for each in sound if each not in kept]:
            try:
                remove_copy(path)
                if len(kept) < self._wanted:
                    # A kill must not leave half of a copy under the catalogue's name.
                    connect(path / DRAFT, source).close()
                    kept[path] = connect((path / DRAFT).replace(path / FILE))
            except _FAULTS as error:
                failures.append(f"{FILE} cannot be copied to {path} ({error})")
                with suppress(OSError):
                    remove_copy(path)  # the draft takes room
        self._lack = failures[0] if failures and len(kept) < self._wanted else ""
        self._retry_at_s = self._now_s() + _RETRY_S
        if not kept:
            raise OSError("no directory takes a copy")
        for db in {self._db, *self._copies.values()} - {*kept.values()}:
            db.close()
        self._copies, (path, self._db) = kept, next(iter(kept.items()))
        self._path = path / FILE

    def close(self) -> None:
        """Release all copies."""
        for db in (self._db, *self._copies.values()):
            db.close()
        self._copies = {}

    @contextmanager
    def explained(self) -> Iterator[None]:
        """Explain errors, after which the copies are compared again."""
        try:
            with super().explained():
                yield
        except StorageError as error:
            self._is_suspect |= isinstance(error.__cause__, sqlite3.DatabaseError)
            raise

    @contextmanager
    def transaction(self, *, durable: bool = True) -> Iterator[None]:
        """Change the first copy, and then all others."""
        if not self._copies and not self._is_suspect:
            self._place()
        self.follow_directories()
        changes = self._changes = []
        try:
            with transaction_of(self._db, durable=durable):
                yield
                self.run("UPDATE serial SET number = number + 1")
        finally:
            self._changes = None
        mirrors = list(self._copies.items())[1:]
        for path, db in mirrors:
            try:
                with transaction_of(db, durable=durable):
                    for statement, rows in changes:
                        db.executemany(statement, rows)
            except _FAULTS as error:
                _log.warning("%s has failed (%s); another copy is made", path / FILE, error)
                self._copies.pop(path).close()
        if len(self._copies) <= len(mirrors):
            self._place()
        if durable:
            self._note_synced()

    def run(self, statement: str, *values: object) -> list[Any]:
        """Run one statement, and note a change for the other copies."""
        if self._changes is not None and not statement.startswith(("SELECT", "WITH", "PRAGMA")):
            self._changes.append((statement, [values]))
        return super().run(statement, *values)

    def run_each(self, statement: str, rows: Sequence[Sequence[object]]) -> None:
        """Run one change for each row of values."""
        assert self._changes is not None
        self._changes.append((statement, rows))
        super().run_each(statement, rows)

    def wipe_journal(self) -> None:
        """Remove the earlier states of pages from all copies."""
        for db in self._copies.values():
            db.execute("PRAGMA wal_checkpoint(TRUNCATE)")
        self._note_synced()


def _examined(directory: Path) -> tuple[sqlite3.Connection, tuple[int, bytes]] | None:
    """Open a copy, and return it with its serial and a digest; None if it is damaged."""
    db = None
    with suppress(*_FAULTS, TypeError):
        db, digest = connect(catalogue_path([directory])), blake2b()
        if db.execute("PRAGMA integrity_check(1)").fetchall() == [("ok",)]:
            for table in ("conversations", "nodes"):
                rows = db.execute(f"SELECT * FROM {table} ORDER BY id")
                while some := rows.fetchmany(1024):
                    digest.update(marshal.dumps(some, 2))
            return db, (int(db.execute("SELECT number FROM serial").fetchone()[0]), digest.digest())
    _log.warning("%s is damaged, and is replaced if another copy is sound", directory / FILE)
    if db is not None:
        db.close()
    return None
