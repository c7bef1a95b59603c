"""The calls of a policy that exports its own kernels. Ours use ``base.CompiledPolicy``."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.policy.base import PolicyCalls
from kvlane.native.calls import Exported


class PolicyFunctions(NamedTuple):
    """A compiled policy's functions, as its kernel module exports them."""

    inserted: Exported
    touched: Exported
    removed: Exported
    missed: Exported
    victim: Exported
    asked: Exported | None = None
    serving: Exported | None = None
    moving: Exported | None = None

    def on(self, context: NDArray[np.void]) -> PolicyCalls:
        """The functions over a policy's state, which the caller keeps alive."""
        addresses = {name: each.address for name, each in self._asdict().items() if each}
        return PolicyCalls(int(context.ctypes.data), **addresses)
