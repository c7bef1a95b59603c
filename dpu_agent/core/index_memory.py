"""The memory that the nvme tier's index takes when all its slots are in use."""

from __future__ import annotations

from dpu_agent.config import AgentConfig
from dpu_agent.core.block_memory import block_index_bytes, member_block_bytes
from dpu_agent.core.open_tiers import top_shape
from dpu_agent.tiers.ssd.nvme import index_shape_of
from kvlane.report.units import bytes_text

_BUDGET_BYTES, _RECODER_BYTES = 4, 8
"""The history of a key, and the time of a block's last use."""


def full_index_bytes(config: AgentConfig) -> int:
    """Return the memory for all slots at its peak; 0 without files."""
    nvme = config.nvme
    if not nvme.directories:
        return 0
    shape = index_shape_of(nvme, top_shape(config), is_compressed=nvme.compression != "none")
    shares = config.tenant_table().shares.values()
    policies = [nvme.policy, *(each.policy_in("nvme") or nvme.policy for each in shares)]
    slot_bytes = block_index_bytes(policies)
    if config.cluster.listen:
        slot_bytes += member_block_bytes(config.cluster.shared.directory_replicas)
    slot_bytes += _BUDGET_BYTES * bool(nvme.drive_writes_per_day)
    slot_bytes += _RECODER_BYTES * any(each.cold_step for each in config.tenants.values())
    return shape.slots * slot_bytes


def index_causes(config: AgentConfig, left_bytes: int | None) -> dict[str, str]:
    """Return the condition of an index that could outgrow the memory that is left at the start."""
    if left_bytes is None:
        return {}
    if left_bytes > config.store.capacity_bytes:  # else the index is not what is too large
        left_bytes -= config.store.capacity_bytes
    if (wanted_bytes := full_index_bytes(config)) <= left_bytes:
        return {}
    wanted, left = bytes_text(wanted_bytes), bytes_text(left_bytes)
    cause = f"the full index of the nvme tier needs {wanted}, and {left} are left"
    return {"index_too_large": cause}
