"""The warden starts an agent's tasks, backs it up by schedule, and recovers it at its start."""

from __future__ import annotations

import asyncio
import errno
import logging
import socket
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from pathlib import Path

from dpu_agent.base.durable_files import sync_directory, write_durably
from dpu_agent.conditions import REMEDIES
from dpu_agent.config import AgentConfig
from dpu_agent.conversations.keeper import now_ms
from dpu_agent.durability import file_tasks, upkeep
from dpu_agent.durability.checkpoint import AgentParts, create
from dpu_agent.durability.file_tasks import UNRESTORED
from dpu_agent.durability.repository import SPARED, VERIFIED, Repository, made_ms
from dpu_agent.durability.restore import restore
from dpu_agent.durability.targets import ImpatientTarget, open_target
from dpu_agent.durability.tasks import LongTask, LongTasks, StoppedTaskError, Work
from dpu_agent.segments.requests import Advance
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.segments.volume import MANIFEST_FILE
from dpu_agent.tiers.nvme import readable_directories
from kvlane.control.conversations import require_name
from kvlane.control.v1.durability_pb2 import RunTaskRequest, TaskOutcome
from kvlane.errors import ConfigError, KvlaneError, StorageError, StorageFormatError

_LOOK_EVERY_S, _MOST_TOLD = 60, 8
_log = logging.getLogger(__name__)


def _directories(config: AgentConfig) -> list[Path]:
    return [Path(each) for each in readable_directories(config.nvme).split(":") if each]


def mark_if_new(config: AgentConfig) -> None:
    """Mark new directories for ``backup.restore_from``. Call it before the log is opened."""
    paths = _directories(config)
    with suppress(OSError):  # opening the log tells of an unusable directory
        if config.backup.restore_from and not any((p / MANIFEST_FILE).exists() for p in paths):
            for path in paths:
                write_durably(path / UNRESTORED, "")


class Warden:
    """All methods belong to the agent's loop, except ``figures``."""

    def __init__(self, parts: AgentParts) -> None:
        self.parts, self.tasks = parts, LongTasks()
        self._failures: dict[str, str] = {}
        self._flaws: dict[str, str] = {}
        """The conditions that a scrub or a recovery has left, each with its cause."""
        self._backups = self._newest_ms = self._verified_ms = 0
        self._spared_losses = self._scrubbed_losses = 0
        """The log's count of losses when a backup was last spared, and at the last scrub."""
        config = parts.config()
        own = f"{socket.gethostname()} {config.nvme.directories or config.control.listen}"
        self._writer = blake2b(own.encode(errors="replace"), digest_size=8).hexdigest()

    def repository(self, url: str = "") -> Repository:
        """Open a target, by default that of the settings. This may block."""
        config = self.parts.config().backup
        target = open_target(url or config.target, config)
        return Repository(ImpatientTarget(target, lambda: self.tasks.is_stopping), self._writer)

    @property
    def log(self) -> SegmentLog:
        """The segment log; raises ``ConfigError`` without one."""
        if self.parts.files is None:
            raise ConfigError("this agent has no files; set nvme.directories")
        return self.parts.files.log

    def start(self, request: RunTaskRequest, url: str = "") -> LongTask:
        """Begin a task."""
        name, config = request.task, self.parts.config().backup
        if name in ("scrub", "rebuild"):
            mend = self._scrub if name == "scrub" else partial(file_tasks.rebuild, self.parts)
            work: Work = partial(mend, self.log)
            return self.tasks.start(name, name, work, request.bytes_per_s)
        if request.tenant:
            require_name(request.tenant, "the tenant")
        backup, keep = request.backup, request.keep or (0 if request.backup else config.keep)

        def create_one(at: Repository, told: Advance) -> TaskOutcome:
            self._spare_backup(at)
            return create(self.parts, at, told)

        def prune(at: Repository, told: Advance) -> TaskOutcome:
            if keep:  # a full target may take no mark, and must let one backup be removed
                self._spare_backup(at)
            return upkeep.prune(at, keep, backup, told)

        works: dict[str, Callable[[Repository, Advance], TaskOutcome]] = {
            "create": create_one,
            "verify": lambda at, told: upkeep.verify(at, backup, request.is_quick, told),
            "prune": prune,
            "restore": lambda at, told: restore(
                self.parts, at, request.backup, request.tenant, told
            ),
        }
        if name not in works:
            raise ConfigError(f"the task is unknown; name scrub, rebuild, {', '.join(works)}")
        if name == "restore":
            url = url or config.restore_from * (not config.target)
        rate = request.bytes_per_s or config.bytes_per_s * (name != "restore")
        return self.tasks.start(
            "backup", name, partial(self._in_target, name, works[name], url), rate
        )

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
        if name == "restore":
            self._flaws["restore_incomplete"] = ""
        self._look(outcome.backup * (name == "create"))
        return outcome

    def _note(self, name: str, error: KvlaneError | None) -> None:
        others = {key: cause for key, cause in self._failures.items() if key != name}
        self._failures = others | ({name: str(error).partition("; ")[0]} if error else {})

    def _look(self, made: str = "") -> None:
        """Read the times of the newest and the newest verified backup; spare one after a loss."""
        try:
            if self.parts.config().backup.target:
                ids = (repository := self.repository()).ids()
                verified = set(ids).intersection(repository.ids(VERIFIED))
                self._backups, self._newest_ms = len(ids), max(map(made_ms, ids), default=0)
                self._verified_ms = max(map(made_ms, verified), default=0)
                self._spare_backup(repository, made)
            self._note("look", None)
        except KvlaneError as error:
            self._note("look", error)

    def causes(self) -> dict[str, str]:
        """Return the present conditions."""
        causes = list(self._failures.values()) * bool(self.parts.config().backup.target)
        own = {name: cause for name, cause in self._flaws.copy().items() if cause}
        if self._losses() > self._scrubbed_losses:
            own["files_damaged"] = "blocks are lost to damage that no scrub has seen yet"
        return own | ({"backup_failed": causes[0]} if causes else {})

    def figures(self) -> dict[str, int]:
        """Return the number of backups, and the ages of the newest ones that exist."""
        times = {"backup_age_s": self._newest_ms, "backup_verified_age_s": self._verified_ms}
        ages = {name: max(now_ms() - made, 0) // 1000 for name, made in times.items() if made}
        return {"backups": self._backups, **ages} if self.parts.config().backup.target else {}

    # Losses

    def _losses(self) -> int:
        return self.parts.files.log.losses if self.parts.files else 0

    def _spare_backup(self, repository: Repository, made: str = "") -> None:
        """Spare the newest backup after a loss, because the next ones lack the lost blocks.

        ``made`` is a backup that has only just ended, and may lack them too.
        """
        if self._spared_losses < (losses := self._losses()):
            for newest in [each for each in repository.ids() if each != made][-1:]:
                repository.target.put(SPARED, newest, b"")
            self._spared_losses = losses

    def _scrub(self, log: SegmentLog, advance: Advance) -> TaskOutcome:
        outcome = file_tasks.scrub(self.parts, log, advance)
        damage = outcome.figures["damaged_blocks"], outcome.figures["damaged_pages"]
        cause = "{} blocks and {} other pages are beyond repair".format(*damage) * any(damage)
        self._flaws["files_damaged"], self._scrubbed_losses = cause, log.losses
        outcome.is_flawed |= bool(cause)
        outcome.notes.extend([f"{cause}; {REMEDIES['files_damaged']}."] * bool(cause))
        with suppress(KvlaneError):  # there may be no target; backup_failed tells of a bad one
            self._spare_backup(repository := self.repository())
            outcome.notes.extend(
                f"Backup {each} is the last from before a loss; run `kvlane backup restore {each}`."
                for each in repository.spared()[-_MOST_TOLD:]
            )
        return outcome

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
            request = RunTaskRequest(task="restore", backup=backup)
            try:
                await asyncio.shield(self.start(request, url).ended)
            except StorageFormatError as error:
                cause = str(error)
        self._flaws["restore_incomplete"] = cause.partition("; ")[0]

    def _newest_usable(self, url: str) -> tuple[str, str]:
        """Return the backup, and the reason if it is not the newest."""
        ids, cause = (repository := self.repository(url)).ids(), ""
        for backup in reversed(ids):
            try:
                repository.read(backup)
            except StorageFormatError as error:
                if backup == ids[0]:
                    raise
                cause = cause or str(error)
            else:
                return backup, cause
        _log.warning("%s has no backup yet, so the agent starts empty", url)
        return "", ""

    async def follow_schedule(self) -> None:
        """Back up, verify and prune when it is time; a failure is tried again at the next look."""
        while True:
            await asyncio.to_thread(self._look)
            config = self.parts.config().backup
            # The next restore must not take the empty backup of an agent that has lost all.
            has_blocks = any(store.stats().blocks for store in self.parts.tiers.ports[0].stores)
            if (
                config.every_s
                and has_blocks
                and now_ms() >= self._newest_ms + 1000 * config.every_s
            ):
                is_due = 0 < config.verify_every_s <= (now_ms() - self._verified_ms) / 1000
                with suppress(Exception):  # the task has logged it
                    for name in ("create", *["verify"] * is_due, *["prune"] * bool(config.keep)):
                        await asyncio.shield(self.start(RunTaskRequest(task=name)).ended)
            await asyncio.sleep(min(config.every_s or _LOOK_EVERY_S, _LOOK_EVERY_S))
