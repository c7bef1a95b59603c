"""The catalogue above a log with parity: a copy in one directory more than may be lost.

Each transaction is repeated on all copies, and counts up their serial. The copy with the highest
serial is the newest. A failed copy is replaced in another sound directory, or tried again later.
"""

from __future__ import annotations

import logging
import marshal
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from hashlib import blake2b
from pathlib import Path
from typing import Any, NamedTuple

import apsw

from dpu_agent.base.environment import THIS_MACHINE, Environment
from dpu_agent.conversations.catalogue import Catalogue, upgraded
from dpu_agent.conversations.database import (
    DAMAGE,
    FAULTS,
    FILE,
    Database,
    has_copy,
    lacks_sums,
    remove_copy,
    unusable,
)

_RETRY_S = 5.0
_UNREADABLE = (*DAMAGE, apsw.IOError)
_log = logging.getLogger(__name__)


class _State(NamedTuple):
    serial: int
    digest: bytes
    """The digest of all rows, or empty if they were not read."""


class _Transaction(NamedTuple):
    durable: bool
    changes: list[tuple[str, Sequence[Sequence[object]]]]

    def repeat_on(self, db: Database) -> None:
        db.begin(durable=self.durable)
        for statement, rows in self.changes:
            db.run_each(statement, rows)


class MirroredCatalogue(Catalogue):
    """Reads go to the first copy. One that meets damage is repeated after a scrub."""

    def __init__(
        self, sound: Callable[[], list[Path]], parity: int, environment: Environment = THIS_MACHINE
    ) -> None:
        """``sound()`` returns the directories that are not lost."""
        super().__init__(())
        self._now_s = environment.now_s
        self._sound, self._wanted = sound, parity + 1
        self._copies: dict[Path, Database] = {}
        self._running: _Transaction | None = None
        self._is_suspect, self._directories = False, sound()
        self._lack, self._retry_at_s = "", 0.0
        """The cause for which a sound directory has no copy, and the time of the next try."""
        self._is_opening = True
        with self.explained(), ExitStack() as on_failure:
            on_failure.callback(self.close)
            if paths := self._paths():
                self._open(paths)
            else:
                self._check_serial()
            on_failure.pop_all()
        self._end_opening()

    def _paths(self) -> list[Path]:
        return [each for each in self._sound() if has_copy(each)]

    def _open(self, paths: Sequence[Path]) -> None:
        """Take the newest copies without reading them, unless some lack checksums."""
        if not any(map(_is_doubtful, paths)):
            self._choose(paths, reads_all=False)
        if self._copies and not any(db.lacks_checksums for db in self._copies.values()):
            self._place()
            if not self.losses:  # else a scrub has counted them
                self._check_serial()
        else:
            self.scrub()

    def scrub(self) -> int:
        """Read all copies from the disks, keep the newest that most agree on, replace others."""
        if not (paths := self._paths()):
            if self._copies:
                self._note_damage("all its copies are empty or removed")
            return 0
        self._is_suspect = True
        known = {*paths, *self._copies}.intersection(self._sound())
        self._choose(paths, reads_all=True)
        if self._copies:
            self.damage = ""
        else:
            self._choose(paths, reads_all=False)
            if not self._copies:
                raise unusable(paths[0] / FILE, "is damaged in all its copies")
            self._path = next(iter(self._copies)) / FILE
            self._note_damage("in all its copies")
        replaced = 0 if self.damage else len(known) - len(self._copies)
        self._place(is_checked=True)
        self._check_serial()
        # A start compares no copies with checksums, so these come after the vote.
        self._use({path: upgraded(db) for path, db in self._copies.items()})
        self._is_suspect = False
        return replaced

    def _choose(self, paths: Sequence[Path], *, reads_all: bool) -> None:
        """Open the copies anew, and keep those with the best state."""
        self.close()
        doubtful = set(filter(_is_doubtful, paths))
        paths = sorted(paths, key=doubtful.__contains__)  # the first of equal votes wins
        opened = {path: found for path in paths if (found := _examined(path, reads_all=reads_all))}
        votes = Counter(state for _, state in opened.values())
        best = max(votes, key=lambda state: (state.serial, votes[state]), default=None)
        for path, (db, state) in opened.items():
            if state == best:
                self._copies[path] = db
            else:
                db.close()
        for path, db in self._copies.items():
            if len(self._copies) == 1 and path in doubtful and db.has_unlisted_pages():
                self._take_unlisted(db)
            if reads_all:
                with suppress(*FAULTS):  # it stays doubtful
                    db.repair_sums()

    def causes(self) -> dict[str, str]:
        """Return the present conditions. Any thread may ask."""
        return super().causes() | ({"mirror_missing": self._lack} if self._lack else {})

    def follow_directories(self) -> None:
        """Replace the copies that lay in lost directories, or have failed."""
        if self._is_suspect:
            self.scrub()
        is_due = bool(self._lack) and self._now_s() >= self._retry_at_s and not self.damage
        if self._copies and (is_due or self._directories != self._sound()):
            self._place()

    def _place(self, *, is_checked: bool = False) -> None:
        """Close the copies in lost directories, make the missing ones, and remove all others."""
        self._directories = sound = self._sound()
        failures = []
        kept = {path: db for path, db in self._copies.items() if path in sound}
        source = next(iter((kept or self._copies).values()), self._db)
        for path in [each for each in sound if each not in kept]:
            try:
                if len(kept) < self._wanted:
                    kept[path] = source.copied_to(path)
                else:
                    remove_copy(path)
            except FAULTS as error:
                if isinstance(error, DAMAGE) and not is_checked:
                    self._copies |= kept
                    self.scrub()  # the copy that was to be replaced may be the only sound one
                    return
                failures.append(f"{FILE} cannot be copied to {path} ({error})")
                with suppress(OSError):
                    remove_copy(path)  # it falls behind, and takes room
        self._lack = failures[0] if failures and len(kept) < self._wanted else ""
        self._retry_at_s = self._now_s() + _RETRY_S
        if not kept:
            raise OSError("no directory takes a copy")
        self._use(kept)

    def _use(self, copies: dict[Path, Database]) -> None:
        for db in {self._db, *self._copies.values()} - {*copies.values()}:
            db.close()
        self._copies, self._db = copies, next(iter(copies.values()))
        self._path = self._db.path

    def close(self) -> None:
        """Release all copies."""
        for db in (self._db, *self._copies.values()):
            db.close()
        self._copies = {}

    def _on_sound_copy[T](
        self, step: Callable[[], T], faults: tuple[type[Exception], ...] = _UNREADABLE
    ) -> T:
        try:
            return step()
        except faults as error:
            if self.damage:
                raise
            _log.warning("%s has failed (%s), so its mirrors are used", self._path, error)
            losses = self.losses
            self.scrub()
            if self.damage or self.losses > losses:
                raise
        if self._running is not None:
            self._running.repeat_on(self._db)
        return step()

    @contextmanager
    def transaction(self, *, durable: bool = True) -> Iterator[None]:
        """Change the first copy, and then all others."""
        if not self._copies and not self._is_suspect:
            self._place(is_checked=True)
        self.follow_directories()
        try:
            self._on_sound_copy(lambda: self._db.begin(durable=durable))
            running = self._running = _Transaction(durable, [])
            yield
            self._commit_first()
        finally:
            self._running = None
            self._db.roll_back()

        def repeat(db: Database) -> None:
            running.repeat_on(db)
            db.commit()

        self._on_mirrors(repeat)
        if durable:
            self._note_synced()

    def _commit_first(self) -> None:
        try:
            self._on_sound_copy(lambda: self._db.commit(), DAMAGE)
        except apsw.IOError:
            self._is_suspect = True  # the file may have the commit, so it is not repeated
            raise

    def _on_mirrors(self, step: Callable[[Database], None]) -> None:
        """Take a step on all copies but the first, and replace those on which it fails."""
        mirrors = list(self._copies.items())[1:]
        for path, db in mirrors:
            try:
                step(db)
            except FAULTS as error:
                _log.warning("%s has failed (%s); another copy is made", path / FILE, error)
                self._copies.pop(path).close()
        if mirrors and len(self._copies) <= len(mirrors):
            self._place()

    def run(self, statement: str, *values: object) -> list[Any]:
        """Run one statement, and note a change for the other copies."""
        rows = self._on_sound_copy(lambda: self._db.run(statement, values))
        if self._running is not None and not statement.startswith(("SELECT", "WITH", "PRAGMA")):
            self._running.changes.append((statement, [values]))
        return rows

    def run_each(self, statement: str, rows: Sequence[Sequence[object]]) -> None:
        """Run one change for each row of values."""
        assert self._running is not None
        self._on_sound_copy(lambda: self._db.run_each(statement, rows))
        self._running.changes.append((statement, rows))

    def wipe_journal(self) -> None:
        """Remove the earlier states of pages from all copies."""
        self._on_sound_copy(lambda: self._db.wipe_log())
        self._on_mirrors(Database.wipe_log)
        self._note_synced()


def _is_doubtful(directory: Path) -> bool:
    try:
        return lacks_sums(directory / FILE)
    except OSError:
        return True


def _examined(directory: Path, *, reads_all: bool) -> tuple[Database, _State] | None:
    """Open a copy, and return it with its state; None if it is damaged."""
    db = None
    with suppress(*FAULTS, TypeError):
        db = Database(directory / FILE)
        return db, _State(db.serial, _digest_of(db) if reads_all else b"")
    _log.warning("%s is damaged, and is replaced if another copy is sound", directory / FILE)
    if db is not None:
        db.close()
    return None


def _digest_of(db: Database) -> bytes:
    db.check()
    digest = blake2b()
    for table in ("conversations", "nodes"):
        for row in db.execute(f"SELECT * FROM {table} ORDER BY id"):
            digest.update(marshal.dumps(row, 2))
    return digest.digest()
