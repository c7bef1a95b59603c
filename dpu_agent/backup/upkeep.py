"""Verifying and pruning, which need only the target."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from functools import partial
from hashlib import sha256

import numpy as np

from dpu_agent.backup.kept_tables import TABLES, verify_tables
from dpu_agent.backup.pack_table import PACK_NAME
from dpu_agent.backup.packs import (
    PackWorkers,
    by_pack,
    read_pack,
)
from dpu_agent.backup.repacking import Usage, repack
from dpu_agent.backup.repository import (
    BACKUPS,
    DAMAGED,
    PACKS,
    PARTS,
    SPARED,
    SUCCEEDED,
    VERIFIED,
    Repository,
)
from dpu_agent.backup.saved_clears import remove_needless, verify_clears
from dpu_agent.backup.targets import DRAFT
from dpu_agent.core.block_entries import Bytes, Entries
from dpu_agent.segments.requests import Advance
from kvlane.control.v1.durability_pb2 import ListedBackup, TaskOutcome
from kvlane.errors import StorageError, StorageFormatError


def verify(repository: Repository, asked: str, is_quick: bool, advance: Advance) -> TaskOutcome:
    """Check a backup, or raise ``StorageFormatError``. Unless ``is_quick``, read every byte."""
    name, target = repository.chosen(asked), repository.target
    marked, packs = target.list(DAMAGED), repository.packs()
    is_due, bad, blocks = np.zeros(len(packs), np.bool_), set[str](), 0
    marked_own: set[str] = set()
    try:
        for entries in repository.blocks_of(name, backup := repository.read(name)):
            is_due[(rows := packs.rows_of(entries))[rows >= 0]] = True
            bad |= _names_of(entries[rows < 0])
            marked_own |= marked.keys() & _names_of(entries) if marked else set()
            blocks += len(entries)
            advance(0, 0)
        for _ in repository.conversations_of(name, backup):
            advance(0, 0)
        verify_clears(target, backup, "run `kvlane backup create`")
    except StorageFormatError:
        with suppress(StorageError):
            target.delete(VERIFIED, name)
        raise
    count, done, total = int(is_due.sum()) + len(bad), 0, int(packs.sizes[is_due].sum(dtype=int))
    bad |= marked_own if is_quick else set()

    def check(pack: str, nbytes: int, memory: Bytes) -> None:
        if sha256(read_pack(repository, pack, nbytes, memory).data).hexdigest() != pack:
            bad.add(pack)

    with closing(PackWorkers()) as workers:
        for entries in () if is_quick else repository.blocks_of(name, backup):
            rows = packs.rows_of(entries)
            unread = entries[rows >= 0][is_due[rows[rows >= 0]]]
            is_due[rows[rows >= 0]] = False
            for pack, nbytes, _ in by_pack(unread):
                workers.start(
                    partial(check, pack, nbytes, memory := workers.memory(nbytes)), memory
                )
                advance(done := done + nbytes, total)
        workers.wait()
    if bad:
        repository.distrust(bad)
        raise StorageFormatError(
            f"backup {name} has {len(bad)} of {count} packs missing, cut or damaged, as "
            f"{PACKS}/{min(bad)}; run `kvlane backup create`, which sends their blocks again"
        )
    verify_tables(repository, backup.contents.tables, is_quick=is_quick)
    notes = []
    try:
        for pack in () if is_quick else marked_own:
            target.delete(DAMAGED, pack)
        if not is_quick:
            target.put(VERIFIED, name, b"")
    except StorageError as error:
        notes.append(f"The backup is sound, but is not marked so: {error}.")
    figures = {"blocks": blocks, "packs": count, "read_bytes": done}
    return TaskOutcome(backup=name, figures=figures, notes=notes)


def _names_of(entries: Entries) -> set[str]:
    return {name.hex() for name in np.unique(entries["pack"]).tolist()}


def prune(repository: Repository, keep: int, remove: str, advance: Advance) -> TaskOutcome:
    """Remove one backup, or all but the newest ``keep``, and then the bytes that no other needs."""
    target = repository.target
    with repository.locked("alone") as renew:
        ids = repository.ids()
        listed = _without_succeeded_logs(repository)
        reasons = dict.fromkeys(_last_whole_of_logs(repository, listed), "that is whole")
        reasons |= dict.fromkeys(_last_of_logs(listed), "of other directories, or of another run")
        reasons |= dict.fromkeys(repository.spared(), "from before a loss, until it is restored")
        spared = reasons.keys() & (old := ids[:-keep] if keep else [])
        gone = {*old} - spared | {*([repository.chosen(remove)] if remove else ())}
        kept = [each for each in ids if each not in gone]
        before, logs = _pack_bytes(repository), repository.log_ids({})

        def told(done: int, total: int) -> None:
            renew(False)
            advance(done, total)

        try:
            used = Usage(repository, kept, told)
        except StorageFormatError:
            if not remove:
                raise
            used = None  # the packs of the other unusable backup are unknown, so all stay
        for each in sorted(gone):
            target.delete(BACKUPS, each)
        if used is not None:
            remove_needless(target, {*logs.values()}, {logs.get(each, b"") for each in kept})
            _sweep(repository, kept, used, renew)
            if repack(repository, kept, used, told):
                _sweep(repository, kept, Usage(repository, kept, told), renew)
        freed = max(before - _pack_bytes(repository), 0)
    notes = [
        f"Backup {each} stays as the last one {reasons[each]}; `--remove {each}` removes it."
        for each in sorted(spared - gone)
    ]
    figures = {"removed": len(gone), "kept": len(kept), "freed_bytes": freed}
    return TaskOutcome(figures=figures, notes=notes)


def has_unlisted_bytes(repository: Repository, advance: Advance) -> bool:
    """Return whether the target may have blocks or tokens that no backup lists."""
    used = Usage(repository, repository.ids(), advance, is_strict=True)
    return bool(used.is_sparse.any()) or any(_unused(repository, used))


def remove_unlisted_bytes(repository: Repository, advance: Advance) -> None:
    """Remove all such bytes, by writing the packs again that have any. Every backup stays."""
    with repository.locked("alone") as renew:

        def told(done: int, total: int) -> None:
            renew(False)
            advance(done, total)

        ids = repository.ids()
        repack(repository, ids, Usage(repository, ids, told, is_strict=True), told)
        _sweep(repository, ids, Usage(repository, ids, told), renew)


def _without_succeeded_logs(repository: Repository) -> list[ListedBackup]:
    """List the backups, but for logs whose last one was restored and then backed up anew."""
    listed, succeeded = repository.listed(), repository.ids(SUCCEEDED)
    newest = {each.summary.log_id: each.id for each in listed}
    return [each for each in listed if newest[each.summary.log_id] not in succeeded]


def _last_of_logs(listed: list[ListedBackup]) -> set[str]:
    """Return each log's newest backup, so that an agent that has lost all cannot prune its past."""
    # A backup without a readable summary belongs to no log.
    newest = {each.summary.log_id: each.id for each in listed if each.HasField("summary")}
    return set(newest.values())


def _last_whole_of_logs(repository: Repository, listed: list[ListedBackup]) -> set[str]:
    """Return each log's newest backup that has left no block out, and has all its packs."""
    sound = repository.sound_packs()
    newest: dict[bytes, str] = {}
    for each in reversed(listed):
        if each.summary.log_id in newest or each.summary.unreadable_blocks:
            continue
        with suppress(StorageFormatError):
            if all((sound.rows_of(part) >= 0).all() for part in repository.checked_blocks(each.id)):
                newest[each.summary.log_id] = each.id
    return set(newest.values())


def _pack_bytes(repository: Repository) -> int:
    return sum(sum(page.values()) for page in repository.target.pages(PACKS))


def _sweep(
    repository: Repository, ids: list[str], used: Usage, renew: Callable[[bool], None]
) -> None:
    """Remove unused packs and parts, marks and drafts. Objects of other names are not ours."""
    target = repository.target
    renew(True)
    repository.remove_ended_locks()
    for folder in (VERIFIED, SPARED, SUCCEEDED):
        for each in set(repository.ids(folder)) - set(ids):
            target.delete(folder, each)
    for folder, name in _unused(repository, used):
        renew(False)
        target.delete(folder, name)


def _unused(repository: Repository, used: Usage) -> Iterator[tuple[str, str]]:
    """Yield the folder and name of each draft, and of each object that no backup needs."""
    for folder in (PACKS, PARTS, DAMAGED, BACKUPS, TABLES):
        for page in repository.target.pages(folder):
            names = (
                list(filter(PACK_NAME.fullmatch, page)) if folder not in (BACKUPS, TABLES) else []
            )
            for name in [*used.unused_among(names), *filter(DRAFT.fullmatch, page)]:
                yield folder, name
