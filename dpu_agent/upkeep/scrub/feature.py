"""The scrub and the rebuild, which repair the files of the core and of all features."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from functools import partial
from pathlib import Path

from dpu_agent.base.conditions import REMEDIES
from dpu_agent.base.durable_files import sync_directory
from dpu_agent.config import AgentConfig
from dpu_agent.core.feature import AgentParts, Check, Feature
from dpu_agent.core.long_tasks import LongTask
from dpu_agent.segments.requests import Advance
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.segments.start.revision_witness import lacks_segments, require_segments
from dpu_agent.segments.state import FULL_DISK
from dpu_agent.tiers.lower_tier import key_rows
from dpu_agent.tiers.ssd.nvme import readable_directories
from dpu_agent.upkeep.scrub.bookmark import Bookmark
from kvlane.control.v1.durability_pb2 import GetStorageResponse, StorageDirectory, TaskOutcome
from kvlane.errors import ConfigError, KvlaneError

TASKS = ("scrub", "rebuild")
_STATES = {"is stale": "stale", "has failed": "failed", "is unreadable": "failed"}


class Scrubbing(Feature):
    """Runs both tasks on request, and reports the damage that they cannot repair."""

    @staticmethod
    def checks(config: AgentConfig) -> Iterator[Check]:
        yield "segments", partial(require_segments, _without_parity(config))

    def __init__(self, parts: AgentParts) -> None:
        super().__init__(parts)
        self._damage = ""
        self._scrubbed_losses = 0
        """The log's losses at the last scrub."""
        if (files := parts.files) is not None:
            directories = readable_directories(parts.config().nvme).split(":")
            self._bookmark = Bookmark(files.log, directories, parts.environment.now_s)
            parts.agent.mirrored.each.append(self._bookmark.file)

    def start_task(self, name: str, bytes_per_s: int) -> LongTask:
        """Begin one of ``TASKS``, or raise ``ConfigError`` for an agent without files."""
        if self.parts.files is None:
            raise ConfigError("this agent has no files; set nvme.directories")
        work = self._scrub_all if name == "scrub" else self._rebuild
        return self.parts.tasks.start(name, name, partial(work, self.parts.files.log), bytes_per_s)

    def causes(self) -> Mapping[str, str]:
        if self.parts.files and self.parts.files.log.losses > self._scrubbed_losses:
            return {"files_damaged": "blocks are lost to damage that no scrub has seen yet"}
        return {"files_damaged": self._damage} if self._damage else {}

    def storage(self) -> GetStorageResponse:
        """Describe the directories. This may block."""
        if (files := self.parts.files) is None:
            return GetStorageResponse()
        answer, states = GetStorageResponse(), dict[str, tuple[str, str]]()
        if files.log.stripes is None:
            paths = list(files.directories)
            for path, number in files.log.troubles().items():
                states[path] = "full" if number in FULL_DISK else "failed", os.strerror(number)
        else:
            files.log.stripes.look()
            paths = (stripes := files.log.stripes.directories).paths
            answer.parity, answer.repaired_pages = stripes.parity, stripes.repaired_pages
            for at, cause in (stripes.lost | stripes.gone).items():
                state = _STATES.get(cause.partition(" (")[0], "missing")
                states[str(paths[at])] = "rebuilding" if at in stripes.filling else state, cause
        for each in map(str, paths):
            state, cause = states.get(each, ("sound", ""))
            answer.directories.append(StorageDirectory(path=each, state=state, cause=cause))
        answer.takes_blocks = files.log.takes_appends()
        return answer

    def _scrub_all(self, log: SegmentLog, advance: Advance) -> TaskOutcome:
        parts = self.parts

        def renew(keys: list[bytes]) -> None:
            """Damaged blocks are written again, or dropped so that a restore brings them."""
            parts.on_loop(parts.renew(key_rows(keys)))

        with self._bookmark.resumed() as progress:
            has_resumed = progress.after > 0
            counts = log.scrub(advance, renew, progress)
        lost = _lost_paths(log)
        counts["repaired_mirrors"] = sum(file.scrub(lost) for file in parts.agent.mirrored.each)
        notes = _lost_directories(log)
        for file in parts.agent.mirrored.each if not lost else ():
            notes += [f"{each}; {REMEDIES['mirror_missing']}." for each in file.failures()[:1]]
        if lacks_segments(_without_parity(parts.config())):
            notes.append(
                "Segment files are missing or overwritten, so the next start may be refused; "
                "make a backup."
            )
        notes += [f"{each}." for each in self._faults_of_keys()]
        blocks, pages = counts["damaged_blocks"], counts["damaged_pages"]
        self._damage = ""
        if blocks or pages:
            self._damage = f"{blocks} blocks and {pages} other pages are beyond repair"
            notes.append(f"{self._damage}; {REMEDIES['files_damaged']}.")
        self._scrubbed_losses = log.losses
        outcome = TaskOutcome(figures=counts, notes=notes, is_flawed=bool(notes))
        for feature in parts.features:
            feature.scrub(outcome)
        if has_resumed:
            outcome.notes.append("This scrub went on where an earlier one had stopped.")
        return outcome

    def _faults_of_keys(self) -> list[str]:
        if (directory := self.parts.offload.key_directory) is None:
            return []
        faults = self.parts.offload.needed_keys.scrub(directory)
        try:
            directory.tenants()
        except KvlaneError as error:
            faults.append(str(error))
        return list(dict.fromkeys(faults))

    def _rebuild(self, log: SegmentLog, advance: Advance) -> TaskOutcome:
        """Fill the lost directories that can be opened."""
        if (stripes := log.stripes) is None:
            raise ConfigError("this agent's files have no parity; see nvme.parity")
        filled, unreadable = stripes.rebuild(self._prepare_folder, advance)
        if filled:
            self._bookmark.forget()
        log.revive()
        notes = _lost_directories(log)
        if unreadable:
            notes.append(f"{unreadable} stripes were unreadable; run a scrub.")
        is_flawed = bool(notes)
        if filled and not is_flawed:
            notes.append("A rebuild checks no checksum; run `kvlane storage scrub`.")
        figures = {"rebuilt_directories": len(filled), "unreadable_stripes": unreadable}
        return TaskOutcome(figures=figures, notes=notes, is_flawed=is_flawed)

    def _prepare_folder(self, folder: Path) -> None:
        for feature in self.parts.features:
            feature.add_folder(folder)
        for file in self.parts.agent.mirrored.each:
            file.add_folder(folder)
        sync_directory(folder)


def _without_parity(config: AgentConfig) -> list[Path]:
    """Return the directories in which no other one would show that a segment is gone."""
    named = config.nvme.directories.split(":")
    return [] if config.nvme.parity else [Path(each) for each in named if each]


def _lost_paths(log: SegmentLog) -> dict[Path, str]:
    """Return the directories for which parity stands in, each with its cause."""
    if log.stripes is None:
        return {}
    directories = log.stripes.directories
    return {directories.paths[at]: cause for at, cause in directories.lost.items()}


def _lost_directories(log: SegmentLog) -> list[str]:
    remedy = REMEDIES["parity_degraded"]
    return [f"{path} {cause}; {remedy}." for path, cause in _lost_paths(log).items()]
