"""The memory that the nvme tier's index takes when all its slots are in use."""

from __future__ import annotations

from dpu_agent.cache.policy.registry import SLOT_BYTES
from dpu_agent.config import AgentConfig
from dpu_agent.core.open_tiers import top_shape
from dpu_agent.tiers.nvme import index_shape_of
from kvlane.report.units import bytes_text

_STORE_BYTES = 71
"""A slot's key, state, hash entry, namespace, location and marks."""
_OWNER_BYTES = 9
"""The order of persistent blocks, which each share has for all slots."""
_LOG_BYTES = 49
"""A record's place and its fingerprint."""
_START_BYTES = 70
"""The list of a start. Dead records and tombstones take less than that in a running agent."""
_MEMBER_BYTES = 24
"""A stamp, and the slot's fingerprint as it was announced."""
_ENTRY_BYTES = 16
"""An entry in a table of fingerprints that has just grown, with the allocator's waste."""
_BUDGET_BYTES, _RECODER_BYTES = 4, 8
"""The history of a key, and the time of a block's last use."""


def block_index_bytes(policies: list[str]) -> int:
    """Return the memory for one block at its peak, given the policy of each share."""
    owners_bytes = sum(_OWNER_BYTES + SLOT_BYTES[name] for name in policies)
    return _STORE_BYTES + _LOG_BYTES + _START_BYTES + owners_bytes


def member_block_bytes(replicas: int) -> int:
    """Return the most that a cluster adds for a block: the holder's entry and those of homes."""
    return _MEMBER_BYTES + _ENTRY_BYTES * (1 + replicas)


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
