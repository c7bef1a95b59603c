"""The warden runs the tasks of backups, on request and by schedule, and recovers a new agent."""

from __future__ import annotations

import asyncio
import errno
import logging
import threading
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from pathlib import Path

import numpy as np

from dpu_agent.backup import upkeep
from dpu_agent.backup.checkpoint import create
from dpu_agent.backup.known_blocks import Origin
from dpu_agent.backup.own_backups import OwnBackups, is_due
from dpu_agent.backup.parts import BackupParts
from dpu_agent.backup.repository import SPARED, SUCCEEDED, VERIFIED, Repository, made_ms
from dpu_agent.backup.restore import restore
from dpu_agent.backup.saved_clears import SavedClears, used_target_file
from dpu_agent.backup.sparing_duty import SparingDuty
from dpu_agent.backup.targets import ImpatientTarget, open_target
from dpu_agent.base.durable_files import sync_directory, write_durably
from dpu_agent.cluster.protocol.limits import MS
from dpu_agent.config import AgentConfig, BackupConfig
from dpu_agent.core.block_entries import key_array
from dpu_agent.core.long_tasks import LongTask, StoppedTaskError
from dpu_agent.segments.requests import Advance
from dpu_agent.segments.volume import MANIFEST_FILE
from dpu_agent.tiers.ssd.nvme import readable_directories
from dpu_agent.upkeep.clearing.missed_clears import MissedClears
from kvlane.control.conversations import require_name
from kvlane.control.v1.durability_pb2 import RunTaskRequest, TaskOutcome
from kvlane.errors import ConfigError, KvlaneError, StorageError, StorageFormatError, cause_in
from kvlane.limits import MAX_CLEARED_NAMES

_LOOK_EVERY_S, _MOST_TOLD = 60, 8
_LOG_ID_BYTES = 16
UNRESTORED = "unrestored"
"""This file marks new directories until a restore has ended, so that a kill makes it go on."""
_UNDOES = "Blocks and conversations that were deleted after this backup are back."
_UNDOES_ALONE = "The clears after this backup are repeated next; all else that was deleted is back."
_UNDOES_NOTHING = "The cluster's deletions and clears after this backup are repeated next."
_log = logging.getLogger(__name__)


def _directories(config: AgentConfig) -> list[Path]:
    return [Path(each) for each in readable_directories(config.nvme).split(":") if each]


def _are_new(paths: Iterable[Path]) -> bool:
    return not any((path / MANIFEST_FILE).exists() for path in paths)


def will_restore(config: AgentConfig) -> bool:
    """Return whether the next start restores ``backup.restore_from``, if that is set."""
    paths = _directories(config)
    return _are_new(paths) or any((path / UNRESTORED).exists() for path in paths)


def mark_if_new(config: AgentConfig) -> None:
    """Mark new directories as without backups, and for a restore. Call it before the log opens."""
    paths = _directories(config)
    with suppress(OSError):  # opening the log tells of an unusable directory
        if _are_new(paths):
            used_target_file(config).write({"target": ""})
            for path in paths if config.backup.restore_from else ():
                write_durably(path / UNRESTORED, "")


def _opened_duty(parts: BackupParts) -> SparingDuty:
    """Return the duty, which has the losses of the start, and is told of later ones."""
    if (files := parts.files) is None:
        return SparingDuty((), 0)
    duty = SparingDuty(map(str, _directories(parts.config())), files.discarded_ever)
    parts.agent.mirrored.each.append(duty.file)
    files.log.call_on_loss(duty.note_loss)
    catalogue = parts.keeper.ledger.catalogue
    catalogue.call_on_loss(duty.note_loss)
    if files.log.losses or catalogue.losses:
        duty.note_loss()
    return duty


class Warden:
    """All methods belong to the agent's loop, except ``figures``."""

    def __init__(self, parts: BackupParts, missed: MissedClears) -> None:
        self.parts, self.tasks, self._missed = parts, parts.tasks, missed
        environment = parts.environment
        self._failures: dict[str, str] = {}
        self._discarded = parts.files.discarded_blocks if parts.files else 0
        """The persistent or held blocks that the start has discarded, until a restore."""
        # Without files, all data ends with the run.
        run_id = environment.random.randbytes(_LOG_ID_BYTES)
        log_id = parts.files.log_id if parts.files else run_id
        self._origin = Origin(log_id, run_id)
        self._own = OwnBackups(
            log_id, environment.wall_ms, lambda: environment.now_ns() // 1_000_000
        )
        self._log_ids: dict[str, bytes] = {}
        """The log of each backup in the target, at the last look."""
        self._looking = threading.Lock()
        self._duty = _opened_duty(parts)
        config = parts.config()
        own = f"{environment.host_name()} {config.nvme.directories or config.control.listen}"
        self._writer = blake2b(own.encode(errors="replace"), digest_size=8).hexdigest()
        self.clears = SavedClears(parts, missed, self.repository, log_id, self._writer)

    def repository(self, url: str = "") -> Repository:
        """Open a target, by default that of the settings. This may block."""
        config = self.parts.config().backup
        target = open_target(url or config.target, config, self.parts.environment)
        impatient = ImpatientTarget(target, lambda: self.tasks.is_stopping)
        return Repository(impatient, self._writer, self.parts.environment)

    def start(self, request: RunTaskRequest, url: str = "", undoes: str = _UNDOES) -> LongTask:
        """Begin a task. ``undoes`` is the first note of a restore."""
        name, config = request.task, self.parts.config().backup
        if request.tenant:
            require_name(request.tenant, "the tenant")
        if request.backup and request.keep:
            raise ConfigError("a prune either keeps the newest backups or removes one; give one")
        backup, keep = request.backup, request.keep or (0 if request.backup else config.keep)

        def restore_one(at: Repository, told: Advance) -> TaskOutcome:
            outcome = restore(self.parts, at, request, told)
            if outcome.figures.get("blocks") or outcome.figures.get("conversations"):
                outcome.notes.insert(0, undoes)
            if not request.tenant and "skipped_conversations" not in outcome.figures:
                self._own.restored.add(outcome.backup)
                if "outdated_conversations" not in outcome.figures:
                    self.parts.keeper.ledger.catalogue.note_restore()
                if not outcome.is_flawed:
                    self._discarded = 0
                    self.parts.on_loop(self._missed.note_flaw(""))
            return outcome

        def prune(at: Repository, told: Advance) -> TaskOutcome:
            if keep:  # a full target may take no mark, and must let one backup be removed
                self._spare_backup(at)
            return upkeep.prune(at, keep, backup, told)

        works: dict[str, Callable[[Repository, Advance], TaskOutcome]] = {
            "create": self._create,
            "verify": lambda at, told: upkeep.verify(at, backup, request.is_quick, told),
            "prune": prune,
            "restore": restore_one,
        }
        if name not in works:
            raise ConfigError(f"the task is unknown; name scrub, rebuild, {', '.join(works)}")
        rate = request.bytes_per_s
        if name == "restore":
            url = url or config.target or config.restore_from
        else:
            rate = rate or config.bytes_per_s
        return self.tasks.start(
            "backup", name, partial(self._in_target, name, works[name], url), rate
        )

    def _create(self, repository: Repository, advance: Advance) -> TaskOutcome:
        """Make a backup. Without files, it releases the last backups of the restored runs."""
        restored = set(self._own.restored) if self.parts.files is None else set()

        def prepare() -> None:
            self._spare_backup(repository)
            self.clears.write(repository.target)

        own = self._own.among(repository.log_ids(self._log_ids))
        bases = [*sorted(self._own.restored, reverse=True), *reversed(own)]
        outcome = create(self.parts, self._origin, repository, bases, self._duty, prepare, advance)
        self._own.note_made(outcome.backup)
        # Without files, a restored persistent block may have been evicted meanwhile.
        has_all = outcome.figures["persistent_blocks"] >= len(self.parts.once_persistent)
        if restored and has_all and not outcome.is_flawed:
            with suppress(StorageError):  # the next backup tries again
                for backup in restored.intersection(repository.ids()):
                    repository.target.put(SUCCEEDED, backup, b"")
        return outcome

    def _in_target(
        self,
        name: str,
        work: Callable[[Repository, Advance], TaskOutcome],
        url: str,
        advance: Advance,
    ) -> TaskOutcome:
        try:
            outcome = work(self.repository(url), advance)
        except StoppedTaskError:
            raise
        except KvlaneError as error:
            if name == "create" or (name == "verify" and isinstance(error, StorageError)):
                self._note(name, error)
            if isinstance(error, StorageFormatError):
                self._look()
            raise
        self._note(name, None)
        self._look()
        return outcome

    def _note(self, name: str, error: KvlaneError | None) -> None:
        others = {key: cause for key, cause in self._failures.items() if key != name}
        self._failures = others | ({name: error.cause} if error else {})

    def _look(self) -> None:
        """List the target for this agent's newest backups; spare one after a loss."""
        try:
            if url := self.parts.config().backup.target:
                repository = self.repository(url)
                with self._looking:
                    self._log_ids = repository.log_ids(self._log_ids)
                    self._own.follow(self._log_ids, repository.ids(VERIFIED))
                    if self._log_ids:
                        self.clears.note_backups(url, max(self._log_ids))
                self._spare_backup(repository)
            self._note("look", None)
        except KvlaneError as error:
            self._note("look", error)

    def causes(self) -> dict[str, str]:
        """Return the present conditions."""
        causes = {}
        if count := self._discarded:
            causes["blocks_discarded"] = (
                f"{count} persistent or held blocks did not fit at the start"
            )
        if flaw := self._missed.gap.flaw:
            causes["restore_incomplete"] = flaw
        if self.parts.config().backup.target:
            causes |= self._own.causes()
            if failures := [*filter(None, [*self._failures.values(), self.clears.failure])]:
                causes["backup_failed"] = failures[0]
        return causes

    def figures(self) -> dict[str, int]:
        """Return the number of backups, and the known ages of this agent's newest ones."""
        if not self.parts.config().backup.target:
            return {}
        ages_ms = {
            "backup_age_s": self._own.age_ms,
            "backup_verified_age_s": self._own.verified_age_ms,
        }
        ages = {name: age_ms // 1000 for name, age_ms in ages_ms.items() if age_ms is not None}
        return {"backups": len(self._log_ids), **ages}

    # Losses

    def _spare_backup(self, repository: Repository) -> None:
        """Spare the newest own backup after a loss, because the next ones lack what is lost."""

        def spare_newest() -> None:
            for newest in self._own.among(repository.log_ids(self._log_ids))[-1:]:
                repository.target.put(SPARED, newest, b"")

        self._duty.fulfil(spare_newest)

    def name_spared(self) -> list[str]:
        """Spare a backup after a loss, and tell of the spared ones. This may block."""
        with suppress(KvlaneError):  # there may be no target; backup_failed tells of a bad one
            self._spare_backup(repository := self.repository())
            return [
                f"Backup {each} is the last from before a loss; run `kvlane backup restore {each}` "
                f"if data is missing. That also brings back what was deleted since."
                for each in repository.spared()[-_MOST_TOLD:]
            ]
        return []

    # By itself

    async def recover(self) -> None:
        """Restore the newest usable backup into a new agent, or raise an error."""
        config, files = self.parts.config(), self.parts.files
        paths = (
            files.log.stripes.sound_paths() if files and files.log.stripes else _directories(config)
        )
        marks = [mark for path in paths if (mark := path / UNRESTORED).exists()]
        if (url := config.backup.restore_from) and (marks or files is None):
            try:
                await self._restore_newest(url)
            except KvlaneError as error:
                raise StorageError(
                    f"backup.restore_from: {error}. Without that setting, the agent starts with "
                    f"what it has"
                ) from error
        if not url:  # the operator accepts what the restore has left out
            await self._missed.note_flaw("")
        await self._missed.repeat(will_serve=not config.cluster.listen)
        for mark in marks:
            try:
                mark.unlink()
                sync_directory(mark.parent)
            except OSError as error:
                if error.errno != errno.ENOENT:
                    raise StorageError(f"{mark} cannot be removed; check the disk") from error

    async def _restore_newest(self, url: str) -> None:
        """Restore all that is sound. Damage would be the same at the next start, so it goes on."""
        backup, cause = await asyncio.to_thread(self._newest_usable, url)
        if backup:
            _log.info("restoring backup %s from %s", backup, url)
            manifest = await asyncio.to_thread(lambda: self.repository(url).read(backup))
            damage = await asyncio.to_thread(self.clears.learn, manifest, made_ms(backup))
            log_id = manifest.summary.log_id
            await self._missed.note_restore(made_ms(backup), log_id, self.parts.once_persistent)
            request = RunTaskRequest(task="restore", backup=backup)
            undoes = _UNDOES_NOTHING if self.parts.config().cluster.listen else _UNDOES_ALONE
            try:
                outcome = await asyncio.shield(self.start(request, url, undoes).ended)
                if outdated := outcome.figures.get("outdated_values"):
                    cause = f"{outdated} NVMe values of backup {backup} are not restored"
                if skipped := outcome.figures.get("skipped_conversations"):
                    cause = f"{skipped} conversations of backup {backup} do not fit the catalogue"
            except StorageFormatError as error:
                cause = str(error)
            if damage:
                await self._missed.keep_only_held()
                cause = damage
        await self._missed.note_flaw(cause_in(cause))

    async def remove_restored(self) -> None:
        """Remove the restored blocks that were not stored anew, if the backup still has them."""
        try:
            await asyncio.to_thread(self._remove_blocks_of_backup)
        except KvlaneError as error:
            _log.warning("the restored blocks stay, as their backup is unreadable: %s", error)
        await self.parts.agent.replicas.withdraw_losses()

    def _remove_blocks_of_backup(self) -> None:
        gap, blocks = self._missed.gap, self.parts.blocks
        repository = self.repository(self.parts.config().backup.restore_from)
        for name in (each for each in repository.ids() if made_ms(each) == gap.backup_ms):
            for keys in map(key_array, repository.blocks_of(name, repository.read(name))):
                unheld = keys[~blocks.are_needed(keys)]
                floors = np.full(len(unheld), gap.serving_ms * MS)
                self.parts.on_loop(blocks.delete_older(unheld, floors))

    def _newest_usable(self, url: str) -> tuple[str, str]:
        """Return the backup, and the reason if it is not the newest."""
        ids, cause = (repository := self.repository(url)).ids_to_restore(), ""
        for backup in reversed(ids):
            try:
                repository.require_usable(backup)
            except StorageFormatError as error:
                if backup == ids[0]:
                    raise
                cause = cause or str(error)
            else:
                return backup, cause
        _log.info("%s is marked as new, so the agent starts empty", repository.target.url)
        return "", ""

    async def follow_schedule(self) -> None:
        """Back up, verify and prune when it is time; a failure is tried again at the next look."""
        while True:
            await asyncio.to_thread(self._look)
            config = self.parts.config().backup
            # The next restore must not take the empty backup of an agent that has lost all.
            has_blocks = any(store.stats().blocks for store in self.parts.tiers.ports[0].stores)
            # Nor one that is newer than a clear, and still has its blocks.
            is_fit = has_blocks and not self._missed.are_awaited
            if is_fit and self._is_backup_due(config):
                with suppress(KvlaneError):  # the task has logged it, and it is a condition
                    await self._back_up(config)
            await asyncio.sleep(min(config.every_s or _LOOK_EVERY_S, _LOOK_EVERY_S))

    def _is_backup_due(self, config: BackupConfig) -> bool:
        """The record of clears is bounded, and a restore needs it to reach back to the backup."""
        since_ms = self.parts.environment.wall_ms() - (self._own.age_ms or 0)
        ends_ms = self.parts.agent.generations.record.removals.values()
        is_early = 2 * sum(each > since_ms for each in ends_ms) >= MAX_CLEARED_NAMES
        return is_due(None if is_early else self._own.age_ms, config.every_s)

    async def _back_up(self, config: BackupConfig) -> None:
        async def run(task: str, backup: str = "") -> TaskOutcome:
            return await asyncio.shield(self.start(RunTaskRequest(task=task, backup=backup)).ended)

        made = await run("create")
        if is_due(self._own.verified_age_ms, config.verify_every_s):
            await run("verify", made.backup)
        if config.keep:
            await run("prune")
