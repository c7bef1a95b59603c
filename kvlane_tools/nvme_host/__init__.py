"""A small NVMe over Fabrics host for Key Value namespaces, for tests and benchmarks."""

from dpu_agent.nvmeof.wire import Kv, NvmeCommand, NvmeStatusError, Status
from kvlane_tools.nvme_host.host import NvmeHost, kv_command

__all__ = ["Kv", "NvmeCommand", "NvmeHost", "NvmeStatusError", "Status", "kv_command"]
