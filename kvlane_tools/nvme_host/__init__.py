"""A small NVMe over Fabrics host for Key Value namespaces, for tests and benchmarks."""

from dpu_agent.nvmeof.wire import Command, Kv, NvmeStatusError, Status
from kvlane_tools.nvme_host.host import NvmeHost, kv_command

__all__ = ["Command", "Kv", "NvmeHost", "NvmeStatusError", "Status", "kv_command"]
