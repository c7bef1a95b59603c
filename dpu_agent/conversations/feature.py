"""Conversations as a feature of the agent."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from dpu_agent.base.conditions import REMEDIES
from dpu_agent.base.counters import Values
from dpu_agent.base.interface import AgentStats
from dpu_agent.base.supervisor import Loop
from dpu_agent.config import AgentConfig
from dpu_agent.control.server import AddService
from dpu_agent.conversations.catalogue import require_sound
from dpu_agent.conversations.counters import COUNTERS
from dpu_agent.conversations.database import remove_copy
from dpu_agent.conversations.keeper import Keeper
from dpu_agent.conversations.opening import held_keys_of
from dpu_agent.conversations.service import ConversationService
from dpu_agent.core.feature import AgentParts, Check, Feature
from dpu_agent.tiers.ssd.nvme import readable_directories
from kvlane.control.v1.durability_pb2 import TaskOutcome


class Conversations(Feature):
    """Keeps named lists of blocks. Other features reach them through ``keeper``."""

    COUNTERS = COUNTERS
    RELOADABLE = ("conversations.*", "tenants.*.held_bytes")
    held_keys = staticmethod(held_keys_of)

    @staticmethod
    def checks(config: AgentConfig) -> Iterator[Check]:
        folders = [Path(each) for each in readable_directories(config.nvme).split(":") if each]
        if folders and not config.nvme.parity and all(map(Path.is_dir, folders)):
            yield "conversations", partial(require_sound, folders)

    def __init__(self, parts: AgentParts) -> None:
        super().__init__(parts)
        keys = parts.offload.key_directory
        self.keeper = Keeper(
            parts.config(),
            parts.blocks,
            parts.environment,
            destroyed_ids=keys.destroyed if keys is not None else (),
        )
        if parts.files is not None:
            self.keeper.ledger.holds.share_room_with(parts.files.persistent_room)
        self._service = ConversationService(
            parts.agent, self.keeper, parts.fairness, parts.environment.wall_ms
        )

    def services(self) -> Iterable[AddService]:
        return [self._service.add_to]

    async def start(self, control: str) -> Mapping[str, Any]:
        self.keeper.ledger.catalogue.spend_consent()
        return {}

    def loops(self) -> Mapping[str, Loop]:
        return {"collection": partial(self.keeper.keep_collecting, self.parts.agent.has_session)}

    async def reconfigure(self, config: AgentConfig) -> None:
        await self.keeper.reconfigure(config)

    def causes(self) -> Mapping[str, str]:
        return self.keeper.causes()

    def counters(self) -> Values:
        figures, held_bytes = self.keeper.figures_from_thread()
        return {**figures, "tenant_held_bytes": held_bytes}

    async def add_to_status(self, stats: AgentStats) -> None:
        stats.conversations.update(await self.keeper.figures())

    def scrub(self, outcome: TaskOutcome) -> None:
        catalogue = self.keeper.ledger.catalogue
        outcome.figures["repaired_catalogues"] = self.parts.on_loop(
            self.keeper.run(catalogue.scrub)
        )
        if catalogue.damage:
            outcome.notes.append(f"{catalogue.damage}; {REMEDIES['conversations_damaged']}.")
            outcome.is_flawed = True

    def add_folder(self, folder: Path) -> None:
        remove_copy(folder)

    async def stop(self) -> None:
        await self._service.stop()

    async def close(self) -> None:
        await asyncio.to_thread(self.keeper.close)
