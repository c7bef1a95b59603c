"""The workspaces that all lanes of an agent share, and the bound of their memory."""

from __future__ import annotations

from dpu_agent.data.cipher.offloaded import SPARE_WORKSPACES
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.profile import Accelerators
from kvlane.limits import MAX_PIPELINE_SHRINK, NOMINAL_BLOCK_BYTES

WORKSPACE_BYTES = 10 << 20
MOST_WORKSPACES = 32
LONG_UNIT_BYTES = 2 << 20
"""A batch that exceeds a workspace gets a multiple of this from the long area."""
THREAD_BYTES = 1 << 20
"""The stacks and the libraries' contexts of one Python thread and one cipher thread."""


def longest_plain_bytes(block_bytes: int, stated_bytes: int) -> int:
    """Return the longest block that a pipeline takes. The arguments are those of ``StoreShape``."""
    usual_bytes = stated_bytes or min(block_bytes, NOMINAL_BLOCK_BYTES)
    return max(MAX_PIPELINE_SHRINK * usual_bytes, block_bytes)


def workspace_bytes(config: OffloadConfig, lanes: int) -> int:
    """Return the size of all workspaces, which are registered at the first offloaded command."""
    return min(lanes * (config.threads + SPARE_WORKSPACES), MOST_WORKSPACES) * WORKSPACE_BYTES


def long_area_bytes(buffer_bytes: int, block_bytes: int, stated_bytes: int) -> int:
    """Return the size of the long area, which is registered when a batch first exceeds a workspace.

    It holds the longest block with its frame, or the sources and targets of two pairs of a job.
    """
    store_bytes = longest_plain_bytes(block_bytes, stated_bytes) + block_bytes
    return max(store_bytes, 4 * buffer_bytes) + 2 * LONG_UNIT_BYTES


def pool_bytes(config: OffloadConfig, lanes: int, block_bytes: int, stated_bytes: int = 0) -> int:
    """Return the most memory that offload registers.

    ``block_bytes`` is the store's longest block. ``stated_bytes`` is the setting
    ``store.block_bytes``; pass it, because a pipeline then takes longer blocks.
    """
    buffer_bytes = Accelerators(config.profile, model_rates=False).max_buffer_bytes
    return workspace_bytes(config, lanes) + long_area_bytes(buffer_bytes, block_bytes, stated_bytes)


def most_offload_bytes(
    config: OffloadConfig, lanes: int, block_bytes: int, stated_bytes: int = 0
) -> int:
    """Return the most memory that offload keeps: ``pool_bytes``, and that of its threads."""
    threads_bytes = lanes * config.threads * THREAD_BYTES
    return pool_bytes(config, lanes, block_bytes, stated_bytes) + threads_bytes
