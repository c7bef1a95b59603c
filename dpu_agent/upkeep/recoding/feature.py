"""Recoding as a feature of the agent."""

from __future__ import annotations

from collections.abc import Mapping

from dpu_agent.base.supervisor import Loop
from dpu_agent.conversations.feature import Conversations
from dpu_agent.core.feature import AgentParts, Feature
from dpu_agent.upkeep.recoding.idle_times import IdleTimes
from dpu_agent.upkeep.recoding.recoder import Recoder


class Recoding(Feature):
    """Runs a recoder for each tenant with a ``cold_step``."""

    def __init__(self, parts: AgentParts) -> None:
        super().__init__(parts)
        names = parts.offload.cold_steps
        idle = IdleTimes(parts.blocks.stores if names else ())
        self._recoders = {name: Recoder(parts, name, idle) for name in names}
        for name, recoder in self._recoders.items():
            parts.offload.on_use[name] = recoder.note_use
            parts.feature(Conversations).keeper.on_outside[name] = recoder.note_outside

    def loops(self) -> Mapping[str, Loop]:
        return {f"recoding of {name}": each.keep_recoding for name, each in self._recoders.items()}
