"""The other members' copies, as features need them. An agent that works alone has none."""

# The methods have the arguments that a cluster needs.
# ruff: noqa: ARG002

from __future__ import annotations

from collections.abc import Callable, Collection

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.stamps import Stamps
from kvlane.capsule import KeyArray

MaySend = Callable[[KeyArray], NDArray[np.bool_]]
"""Says which blocks another member may fetch. Any thread may call it."""


class Replicas:
    """Its methods run on the agent's loop."""

    def latest_stamp(self) -> int:
        """Return a stamp that no known deletion exceeds. Any thread may call."""
        return 0

    def restored_stamps(self, keys: KeyArray, stamps: Stamps, began: int) -> Stamps:
        """Return the stamps with which a restore brings blocks back. Any thread may call."""
        return stamps

    def admit(self, keys: KeyArray, stamps: Stamps) -> NDArray[np.bool_]:
        """Return which of these writes no deletion has ended. Any thread may call."""
        return np.ones(len(keys), np.bool_)

    async def rescue(
        self,
        keys: KeyArray,
        owners: Stamps,
        are_persistent: NDArray[np.bool_],
        discarding: Collection[int] = (),
    ) -> int:
        """Write lost blocks to the files again, from other members; count those that fail.

        ``discarding`` has the boots of members that are about to discard their copies. Unless
        they all answer, each block that stays lost counts.
        """
        return 0

    async def restrict_sends(self, may_send: MaySend | None) -> None:
        """Let other members fetch only some blocks, or with None all; await the earlier sends."""

    async def withdraw_losses(self) -> None:
        """Have the other members stop finding the blocks that this agent has lost."""

    def ask_for_repair(self) -> None:
        """Have the copies of this agent's blocks counted soon, and the missing ones made."""
