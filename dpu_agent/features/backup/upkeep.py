"""Verifying and pruning, which need only the target."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from hashlib import sha256

import numpy as np
from numpy.typing import ArrayLike

from dpu_agent.core.block_entries import Bytes, Entries, are_right
from dpu_agent.features.backup.kept_tables import TABLES, verify_tables
from dpu_agent.features.backup.known_blocks import PLACE
from dpu_agent.features.backup.packs import (
    Packer,
    PackWorkers,
    by_pack,
    read_pack,
    rooms_of,
)
from dpu_agent.features.backup.repository import (
    BACKUPS,
    DAMAGED,
    PACK_NAME,
    PACKS,
    SPARED,
    SUCCEEDED,
    VERIFIED,
    Repository,
)
from dpu_agent.features.backup.targets import DRAFT
from dpu_agent.segments.requests import Advance
from dpu_agent.tiers.lower_tier import Mask
from kvlane.control.v1.durability_pb2 import ListedBackup, TaskOutcome
from kvlane.errors import StorageError, StorageFormatError

_OFFSETS = 1 << 32
_LEAST_USED = 0.5
"""A pack of which the backups need less is written again without the rest."""


def verify(repository: Repository, asked: str, is_quick: bool, advance: Advance) -> TaskOutcome:
    """Check a backup, or raise ``StorageFormatError``. Unless ``is_quick``, read every byte."""
    name, target = repository.chosen(asked), repository.target
    try:
        packs = (backup := repository.read(name)).packs
    except StorageFormatError:
        with suppress(StorageError):
            target.delete(VERIFIED, name)
        raise
    sizes, marked = target.list(PACKS), target.list(DAMAGED)
    bad = {
        pack for pack, n in packs.items() if sizes.get(pack) != n or (is_quick and pack in marked)
    }

    def check(pack: str, memory: Bytes) -> None:
        if sha256(read_pack(repository, pack, packs[pack], memory).data).hexdigest() != pack:
            bad.add(pack)

    done, total = 0, sum(packs.values())
    with closing(PackWorkers()) as workers:
        for pack in () if is_quick else packs:
            workers.start(partial(check, pack, memory := workers.memory(packs[pack])), memory)
            advance(done := done + packs[pack], total)
        workers.wait()
    if bad:
        repository.distrust(bad)
        raise StorageFormatError(
            f"backup {name} has {len(bad)} of {len(packs)} packs missing, cut or damaged, as "
            f"{PACKS}/{min(bad)}; run `kvlane backup create`, which sends their blocks again"
        )
    verify_tables(repository, backup.contents.tables, is_quick=is_quick)
    notes = []
    try:
        for pack in () if is_quick else marked.keys() & packs.keys():
            target.delete(DAMAGED, pack)
        if not is_quick:
            target.put(VERIFIED, name, b"")
    except StorageError as error:
        notes.append(f"The backup is sound, but is not marked so: {error}.")
    figures = {"blocks": len(backup.entries), "packs": len(packs), "read_bytes": done}
    return TaskOutcome(backup=name, figures=figures, notes=notes)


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
        before = sum(target.list(PACKS).values())
        try:
            used = _used_entries(repository, kept)
        except StorageFormatError:
            if not remove:
                raise
            used = None  # the packs of the other unusable backup are unknown, so all stay
        for each in sorted(gone):
            target.delete(BACKUPS, each)
        if used is not None:
            _sweep(repository, kept, used, renew)

            def told(done: int, total: int) -> None:
                renew(False)
                advance(done, total)

            if _repack(repository, kept, used, told):
                _sweep(repository, kept, _used_entries(repository, kept), renew)
        freed = max(before - sum(target.list(PACKS).values()), 0)
    notes = [
        f"Backup {each} stays as the last one {reasons[each]}; `--remove {each}` removes it."
        for each in sorted(spared - gone)
    ]
    figures = {"removed": len(gone), "kept": len(kept), "freed_bytes": freed}
    return TaskOutcome(figures=figures, notes=notes)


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
            if repository.read(each.id).packs.items() <= sound.items():
                newest[each.summary.log_id] = each.id
    return set(newest.values())


def _used_entries(repository: Repository, ids: list[str]) -> dict[str, Entries]:
    """Return the entries that some backups have in each pack, each place once."""
    used: dict[str, Entries] = {}
    for backup in map(repository.read, ids):
        names = list(backup.packs)
        for number, entries in by_pack(backup.entries):
            both = np.concatenate([used.get(names[number], entries[:0]), entries])
            used[names[number]] = both[np.unique(both["offset"], return_index=True)[1]]
    return used


def _sweep(
    repository: Repository, ids: list[str], used: dict[str, Entries], renew: Callable[[bool], None]
) -> None:
    """Remove unused packs, their marks and drafts. Objects of other names are not ours."""
    target = repository.target
    renew(True)
    repository.remove_ended_locks()
    for folder in (VERIFIED, SPARED, SUCCEEDED):
        for each in set(repository.ids(folder)) - set(ids):
            target.delete(folder, each)
    for folder in (PACKS, DAMAGED, BACKUPS, TABLES):
        for name in target.list(folder):
            is_unused = (
                folder in (PACKS, DAMAGED) and PACK_NAME.fullmatch(name) and name not in used
            )
            if is_unused or DRAFT.fullmatch(name):
                renew(False)
                target.delete(folder, name)


def _repack(
    repository: Repository, ids: list[str], used: dict[str, Entries], advance: Advance
) -> bool:
    """Copy the blocks of mostly unused packs to new ones, and let the manifests name these."""
    sizes = repository.sound_packs()
    sparse = [
        name
        for name, entries in used.items()
        if rooms_of(entries["stored_length"]).sum() < _LEAST_USED * sizes.get(name, 0)
    ]
    if not sparse:
        return False
    numbers = {name: number for number, name in enumerate(sparse)}
    with closing(PackWorkers()) as workers:
        opened, memory = "", workers.memory(max(sizes[name] for name in sparse))
        pack = memory[:0]

        def fill(entries: Entries, into: Bytes) -> Mask:
            nonlocal opened, pack
            for entry in entries:
                number, offset = divmod(int(entry["write"]), _OFFSETS)
                if (name := sparse[number]) != opened:
                    opened, pack = name, read_pack(repository, name, sizes[name], memory)
                found = pack[offset:][: entry["stored_length"]]
                into[entry["offset"] :][: len(found)] = found
            return are_right(entries, into)

        packer = Packer(repository, workers, advance)
        packer.send(np.concatenate([_by_place(used[name], numbers[name]) for name in sparse]), fill)
    for name in ids:
        backup = repository.read(name)
        packs, entries = list(backup.packs.items()), backup.entries.copy()
        sources = np.array([numbers.get(pack, -1) for pack, _ in packs], np.int64)[entries["pack"]]
        rows = np.flatnonzero(sources >= 0)
        moved, is_moved = packer.placed(_by_place(entries[rows], sources[rows]))
        if len(moved):
            moved["pack"] += len(packs)
            entries[PLACE][rows[is_moved]] = moved[PLACE]
            backup.entries = entries
            backup.name_packs([*packs, *packer.packs])
            advance(0, 0)
            repository.target.put(BACKUPS, name, backup.emit())
    return True


def _by_place(entries: Entries, packs: ArrayLike) -> Entries:
    """Return entries whose write is their place, because several writes may share one block."""
    entries = entries.copy()
    entries["write"] = np.asarray(packs, np.int64) * _OFFSETS + entries["offset"]
    return entries
