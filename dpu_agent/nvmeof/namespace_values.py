"""The values of one NVMe namespace. The lanes run their commands; see ``data._value_kernels``."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from dpu_agent.config.nvmeof import MAX_NVME_KEY_BYTES, NvmeNamespaceConfig
from dpu_agent.nvmeof.data.libraries import write_schedule
from dpu_agent.nvmeof.data.records import LENGTH_BYTES, MARKS_AT, TURN_COUNT
from dpu_agent.nvmeof.member_steps import MemberSteps
from dpu_agent.nvmeof.values.keys import KeyMap
from dpu_agent.nvmeof.values.shared import SharedValues


@dataclass(frozen=True, slots=True)
class AgentFacts:
    """The properties of the agent that its namespaces depend on."""

    capacity_bytes: int
    value_bytes: int
    """The longest value."""
    has_files: bool = False
    refusals_address: int = 0
    """The address of ``PersistentRoom.refusals``; 0 without SSDs."""


class Values:
    """The state that all sessions of a namespace share."""

    def __init__(self, name: str, config: NvmeNamespaceConfig) -> None:
        self.name, self.config, self.keys = name, config, KeyMap(name)
        self.member: MemberSteps | None = None
        """None in an agent that works alone."""
        self.has_refused_flush = False
        """Only the first refusal is logged."""

    @cached_property
    def tickets(self) -> NDArray[np.int64]:
        """For each hash of a key, the lanes' next ticket and the one being served.

        Each namespace has its own, because a command keeps its turn while its quota holds it back.
        """
        return np.zeros((TURN_COUNT, 2), np.int64)

    @cached_property
    def key_table(self) -> NDArray[np.int64]:
        """The AES schedules and marks from which lanes compute ``KeyMap.places_of``."""
        table = np.zeros((MAX_NVME_KEY_BYTES, LENGTH_BYTES // 8), np.int64)
        for length, row in enumerate(table, 1):
            secret, marks = self.keys.recipe_of(length)
            write_schedule(secret, row.ctypes.data)
            row[MARKS_AT // 8 :] = (*marks, self.keys.tenant)
        return table

    def share(self, shared: SharedValues) -> None:
        """Order the values with those of a cluster, before the first session."""
        self.member = MemberSteps(shared, self.name, is_persistent=self.config.persistent)
