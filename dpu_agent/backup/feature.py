"""Backups as a feature of the agent."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path

from dpu_agent.backup.counters import COUNTERS
from dpu_agent.backup.parts import BackupParts
from dpu_agent.backup.repository import Repository
from dpu_agent.backup.service import DurabilityService
from dpu_agent.backup.targets import open_target
from dpu_agent.backup.warden import UNRESTORED, Warden, mark_if_new, will_restore
from dpu_agent.base.counters import Values
from dpu_agent.base.supervisor import Loop
from dpu_agent.config import AgentConfig
from dpu_agent.control.server import AddService
from dpu_agent.conversations.feature import Conversations
from dpu_agent.core.feature import AgentParts, Check, Feature
from dpu_agent.core.value_rules import ValueRules
from dpu_agent.upkeep.clearing.feature import Clearing
from dpu_agent.upkeep.scrub.feature import Scrubbing
from kvlane.control.v1.durability_pb2 import TaskOutcome


class Backups(Feature):
    """Is always on, because a reload may name a target."""

    COUNTERS = COUNTERS
    RELOADABLE = ("backup.*",)
    prepare = staticmethod(mark_if_new)

    @staticmethod
    def checks(config: AgentConfig) -> Iterator[Check]:
        def list_backups(url: str) -> None:
            open_target(url, config.backup).list("backups")

        if (url := config.backup.target) not in ("", config.backup.restore_from):
            yield "backup", partial(list_backups, url)

        def require_restorable(url: str) -> None:
            if will_restore(config):
                Repository(open_target(url, config.backup)).ids_to_restore()
            else:
                list_backups(url)

        if url := config.backup.restore_from:
            yield "backup", partial(require_restorable, url)

    def __init__(self, parts: AgentParts) -> None:
        super().__init__(parts)
        keeper = parts.feature(Conversations).keeper
        values = parts.feature(ValueRules)
        clearing = parts.feature(Clearing)
        own = BackupParts(**vars(parts), keeper=keeper, values=values)
        self._warden = Warden(own, clearing.missed)
        clearing.missed.remove_restored_by(self._warden.remove_restored)
        clearing.save_record_by(self._warden.clears.save_briefly)

    async def open(self) -> None:
        await self._warden.recover()

    def services(self) -> Iterable[AddService]:
        others = self.parts.feature(Scrubbing), self.parts.feature(Clearing)
        return [DurabilityService(self._warden, *others).add_to]

    def loops(self) -> Mapping[str, Loop]:
        return {
            "backups": self._warden.follow_schedule,
            "saved clears": self._warden.clears.keep_saving,
        }

    def causes(self) -> Mapping[str, str]:
        return self._warden.causes()

    def counters(self) -> Values:
        return self._warden.figures()

    def scrub(self, outcome: TaskOutcome) -> None:
        outcome.notes.extend(self._warden.name_spared())

    def add_folder(self, folder: Path) -> None:
        (folder / UNRESTORED).unlink(missing_ok=True)
