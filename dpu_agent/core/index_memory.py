"""The memory that the index of a tier takes when all its slots are in use."""

from __future__ import annotations

from dpu_agent.config import AgentConfig
from dpu_agent.core.block_memory import block_index_bytes, member_block_bytes, memory_slot_bytes
from dpu_agent.core.open_tiers import top_shape
from dpu_agent.tiers.ssd.nvme import index_shape_of

_BUDGET_BYTES, _RECODER_BYTES = 4, 8
"""The history of a key, and the time of a block's last use."""


def full_index_bytes(config: AgentConfig) -> int:
    """Return the memory for the nvme tier's slots at its peak; 0 without files."""
    nvme = config.nvme
    if not nvme.directories:
        return 0
    shape = index_shape_of(nvme, top_shape(config), is_compressed=nvme.compression != "none")
    slot_bytes = block_index_bytes(_policies(config, "nvme")) + _member_bytes(config)
    slot_bytes += _BUDGET_BYTES * bool(nvme.drive_writes_per_day)
    slot_bytes += _RECODER_BYTES * any(each.cold_step for each in config.tenants.values())
    return shape.slots * slot_bytes


def memory_index_bytes(config: AgentConfig, section: str, slots: int) -> int:
    """Return the memory for the slots of the tier ``store`` or ``hbm``."""
    return slots * (memory_slot_bytes(_policies(config, section)) + _member_bytes(config))


def _policies(config: AgentConfig, section: str) -> list[str]:
    own: str = getattr(config, section).policy
    shares = config.tenant_table().shares.values()
    return [own, *(each.policy_in(section) or own for each in shares)]


def _member_bytes(config: AgentConfig) -> int:
    cluster = config.cluster
    return member_block_bytes(cluster.shared.directory_replicas) if cluster.listen else 0
