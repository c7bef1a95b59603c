"""The values of one NVMe namespace. The lanes run their commands; see ``data._value_kernels``."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import NDArray

from dpu_agent.config.nvmeof import NvmeNamespaceConfig
from dpu_agent.core.replicas import SharedValues
from dpu_agent.features.nvmeof.data.records import TURN_COUNT
from dpu_agent.features.nvmeof.keys import KeyMap
from dpu_agent.features.nvmeof.member_steps import MemberSteps


@dataclass(frozen=True, slots=True)
class AgentFacts:
    """The properties of the agent that its namespaces depend on."""

    capacity_bytes: int
    value_bytes: int
    """The longest value."""
    has_files: bool = False


class Values:
    """The state that all sessions of a namespace share."""

    def __init__(self, name: str, config: NvmeNamespaceConfig) -> None:
        self.name, self.config, self.keys = name, config, KeyMap(name)
        self.member: MemberSteps | None = None
        """None in an agent that works alone."""

    @cached_property
    def tickets(self) -> NDArray[np.int64]:
        """For each hash of a key, the lanes' next ticket and the one being served.

        Each namespace has its own, because a command keeps its turn while its quota holds it back.
        """
        return np.zeros((TURN_COUNT, 2), np.int64)

    def share(self, shared: SharedValues) -> None:
        """Order the values with those of a cluster, before the first session."""
        self.member = MemberSteps(shared, self.name, is_persistent=self.config.persistent)
