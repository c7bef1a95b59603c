"""The memory for steps that all lanes of an agent share, and its bound.

A task or a batch borrows one workspace. A batch that exceeds a workspace borrows a part of the
*long area* instead, so that it neither waits for many workspaces at once nor delays short work.
"""

from __future__ import annotations

import threading

import numpy as np

from dpu_agent.base._ticket_kernels import GATE_WORDS
from dpu_agent.data.cipher import pool_state
from dpu_agent.data.cipher._pool_kernels import borrow, give_back
from dpu_agent.data.cipher.cipher_state import WORKSPACE_BYTES
from dpu_agent.data.cipher.offloaded import SPARE_WORKSPACES
from dpu_agent.data.cipher.pool_state import BORROWER, NO_UNIT, POOL
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.profile import Accelerators
from kvlane.base.system.anonymous_pages import anonymous_memory
from kvlane.kernels.native.records import Address
from kvlane.limits import MAX_PIPELINE_SHRINK, NOMINAL_BLOCK_BYTES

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


class Pool:
    """Memory in equal units, which ``_pool_kernels`` lend."""

    def __init__(self, unit_count: int, unit_bytes: int, reserved_units: int) -> None:
        """Raise ``OSError`` if the memory cannot be mapped."""
        self.memory = anonymous_memory(unit_count * unit_bytes)
        self.unit_bytes = unit_bytes
        self._gate = np.zeros(GATE_WORDS, np.int64)
        self._taken = np.zeros(unit_count, np.int64)
        self._record = record = np.zeros(1, POOL)
        record["gate"] = self._gate.ctypes.data
        record["taken"] = self._taken.ctypes.data
        record["unit_count"] = record["free_units"] = unit_count
        record["reserved_units"] = reserved_units
        self.address: Address[pool_state.Pool] = Address(record.ctypes.data)

    @property
    def free_units(self) -> int:
        """The number of units that nobody has."""
        return int(self._record["free_units"][0])


class Borrower:
    """One party of a pool. One thread at a time may call."""

    def __init__(self, pool: Pool, wake_fd: int) -> None:
        """``wake_fd`` is an eventfd. Call ``withdraw`` before closing it or dropping this."""
        self.pool = pool
        self._record = record = np.zeros(1, BORROWER)
        record["granted"] = NO_UNIT
        record["pool"] = pool.address
        record["wake_fd"] = wake_fd
        self.address: Address[pool_state.Borrower] = Address(record.ctypes.data)
        # These change nothing, but load the kernels, which a lane must not wait for.
        self.withdraw()
        give_back(self.address, 0, 0)

    def borrow(self, nbytes: int) -> int | None:
        """Return an offset in the pool's memory. After None, ask again when ``wake_fd`` rings."""
        first = int(borrow(self.address, self._units(nbytes)))
        return None if first == NO_UNIT else first * self.pool.unit_bytes

    def withdraw(self) -> None:
        """Give up the request that waits, if there is one."""
        borrow(self.address, 0)

    def give_back(self, offset: int, nbytes: int) -> None:
        """Free what ``borrow`` has given for so many bytes."""
        give_back(self.address, offset // self.pool.unit_bytes, self._units(nbytes))

    def _units(self, nbytes: int) -> int:
        return max(-(-nbytes // self.pool.unit_bytes), 1)


class AgentPools:
    """An agent's workspaces and its long area. Each is made at first use, by any thread."""

    def __init__(self, config: OffloadConfig) -> None:
        self._config = config
        self._lanes = self._long_bytes = 0
        self._made: dict[bool, Pool] = {}
        self._lock = threading.Lock()

    def add_lane(self, long_bytes: int) -> int:
        """Count a lane, before the agent's first session, and return its number."""
        self._long_bytes = long_bytes
        self._lanes += 1
        return self._lanes - 1

    def pool(self, *, is_long: bool) -> Pool:
        """Return the long area or the workspaces; raise ``OSError`` without memory."""
        with self._lock:
            if is_long not in self._made:
                self._made[is_long] = self._new_long_area() if is_long else self._new_workspaces()
            return self._made[is_long]

    def _new_workspaces(self) -> Pool:
        count = workspace_bytes(self._config, self._lanes) // WORKSPACE_BYTES
        return Pool(count, WORKSPACE_BYTES, min(self._lanes - 1, count // 2))

    def _new_long_area(self) -> Pool:
        count = self._long_bytes // LONG_UNIT_BYTES
        return Pool(count, LONG_UNIT_BYTES, count // 2 if self._lanes > 1 else 0)
