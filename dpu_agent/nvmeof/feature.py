"""NVMe over Fabrics as a feature of the agent. An agent without it imports no other module."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any

from dpu_agent.base.counters import Values
from dpu_agent.config import AgentConfig
from dpu_agent.config.nvmeof import RDMA
from dpu_agent.core.feature import AgentParts, Check, Feature
from dpu_agent.nvmeof.counters import COUNTERS
from kvlane.kernels.warm_ups import NVME, NVME_RDMA, device_sets


class Nvmeof(Feature):
    """Serves NVMe hosts from lanes of its own."""

    COUNTERS = COUNTERS

    @staticmethod
    def is_on(config: AgentConfig) -> bool:
        return bool(config.nvmeof.listen)

    @staticmethod
    def checks(config: AgentConfig) -> Iterator[Check]:
        from dpu_agent.nvmeof.target import read_chap_keys

        yield "NVMe keys", partial(read_chap_keys, config.nvmeof)

    @staticmethod
    def addresses(config: AgentConfig) -> Mapping[str, str]:
        ports = [port for port in config.nvmeof.ports() if port.transport != RDMA]
        return {
            f"nvmeof.listen[{at}]": str(port).partition("://")[2] for at, port in enumerate(ports)
        }

    @staticmethod
    def kernel_sets(config: AgentConfig) -> Iterable[str]:
        has_rdma = any(port.transport == RDMA for port in config.nvmeof.ports())
        return [NVME, *device_sets(config.device.verbs, {}), NVME_RDMA] if has_rdma else [NVME]

    def __init__(self, parts: AgentParts) -> None:
        from dpu_agent.nvmeof.target import NvmeTarget

        super().__init__(parts)
        self._target = NvmeTarget(parts)
        parts.after_stop.callback(self._target.close)

    async def start(self, control: str) -> Mapping[str, Any]:
        return {"nvmeof": self._target.start()}

    def counters(self) -> Values:
        return COUNTERS.zeros() | self._target.figures()
