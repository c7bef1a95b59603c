"""Repeats on a restored agent the clears that came after its backup.

A member learns most of them from other nodes, maybe after a restart, so a file keeps the state.
"""

from __future__ import annotations

import asyncio
import logging
from functools import partial
from typing import Any, NamedTuple

import numpy as np

from dpu_agent.base.key_set import KeySet
from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from dpu_agent.cluster.limits import MS
from dpu_agent.core.feature import AgentParts
from dpu_agent.features.clearing.finding import blocks_in
from dpu_agent.features.clearing.removal import Removal
from dpu_agent.features.clearing.scope import parse_removal
from dpu_agent.segments.requests import Advance
from dpu_agent.tiers.lower_tier import Mask
from dpu_agent.tiers.ssd.nvme import readable_directories
from kvlane.capsule import KeyArray
from kvlane.control.v1.durability_pb2 import TaskOutcome
from kvlane.errors import StorageFormatError

_FORMAT = FileFormat("missed-clears.json", version=1, first_with_checksum=1)
_log = logging.getLogger(__name__)


class _Gap(NamedTuple):
    """The time whose clears the restored blocks have missed."""

    backup_ms: int = 0
    """0 without a restore."""
    serving_ms: int = 0
    """0 until the agent first serves. Later clears reach it, or tell that it is away."""
    repeated: tuple[str, ...] = ()

    def has(self, time_ms: int) -> bool:
        return 0 < self.backup_ms <= time_ms <= (self.serving_ms or time_ms)


class MissedClears:
    """Lives on the agent's loop."""

    def __init__(self, parts: AgentParts) -> None:
        self._parts, self._turn = parts, asyncio.Lock()
        folders = readable_directories(parts.config().nvme).split(":")
        self._file = MirroredFile(_FORMAT, folders, _parse)
        parts.agent.mirrored.each.append(self._file)
        self._gap, self._once_persistent = _Gap(), KeySet()
        try:
            self._gap = max(self._file.read(), default=self._gap)
        except StorageFormatError as error:
            _log.warning("%s; repeat the clears that came after the restored backup", error)
        if self._gap.backup_ms:
            self._file.write(self._gap._asdict())

    @property
    def are_awaited(self) -> bool:
        """Whether the agent has restored a backup, and has not served since."""
        return bool(self._gap.backup_ms) and not self._gap.serving_ms

    async def note_restore(self, backup_ms: int, once_persistent: KeySet) -> None:
        """Precedes a restore, which without files adds its persistent blocks to the set."""
        self._once_persistent = once_persistent
        await self._save(_Gap(backup_ms))

    async def repeat(self, *, will_serve: bool = False) -> None:
        """Repeat those that the record has by now, or raise a ``KvlaneError``."""
        async with self._turn:
            while self._gap.backup_ms and (missed := self._next()):
                work, name = partial(self._remove, *missed), _name_of(missed[0])
                task = self._parts.tasks.start("missed clear", name, work, 0)
                await asyncio.shield(task.ended)
                await self._save(self._gap._replace(repeated=(*self._gap.repeated, missed[0])))
            if will_serve and self.are_awaited:
                await self._save(self._gap._replace(serving_ms=self._parts.environment.wall_ms()))

    def _next(self) -> tuple[str, int] | None:
        gap, removals = self._gap, self._parts.agent.generations.record.removals
        left = removals.keys() - gap.repeated
        return min(((e, removals[e]) for e in left if gap.has(removals[e])), default=None)

    async def _save(self, gap: _Gap) -> None:
        await asyncio.to_thread(self._file.write, gap._asdict())
        self._gap = gap

    def _remove(self, text: str, end_ms: int, advance: Advance) -> TaskOutcome:
        parts, (scope, takes_persistent) = self._parts, parse_removal(text)

        def may_take(keys: KeyArray) -> Mask:
            may_go = np.ones(len(keys), np.bool_)
            if not takes_persistent:
                may_go &= ~self._once_persistent.has(keys)
            if self._gap.serving_ms:  # a member's restored blocks have stamps; new cache has none
                stamps = parts.blocks.versions(keys)["stamp"]
                may_go &= (stamps > 0) & (stamps <= end_ms * MS)
            return may_go

        whose = blocks_in(parts, scope)
        outcome = Removal(
            parts, whose, erases=False, takes_persistent=takes_persistent, may_take=may_take
        ).run(advance)
        parts.on_loop(parts.agent.replicas.withdraw_losses())
        if self._gap.serving_ms and outcome.figures["cleared_blocks"]:
            outcome.is_flawed = True
            outcome.notes.append(
                "The restored blocks were served before any node told of this clear, so others "
                "may have copies; run that clear again."
            )
        return outcome


def _name_of(removal: str) -> str:
    scope, _ = parse_removal(removal)
    whose = " ".join(filter(None, scope.fenced_names)) or "all tenants"
    return f"repeated clear of {whose}"


def _parse(saved: dict[str, Any]) -> _Gap:
    repeated = tuple(map(str, saved["repeated"]))
    return _Gap(int(saved["backup_ms"]), int(saved["serving_ms"]), repeated)
