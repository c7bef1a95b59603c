"""The part of a simulated machine that its lane and its lookup thread use."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.node import Node
from kvlane.capsule import KeyArray


class SimulatedAgent(Protocol):
    """``Machine`` has the implementation."""

    address: str
    node: Node

    @property
    def now(self) -> int:
        """The time on this machine's clock."""

    def after(self, delay_ns: int, function: Callable[..., None], *arguments: Any) -> None:
        """Call a function later."""

    def look_up_at(self, boot: int, message: NDArray[np.int64]) -> None:
        """Send a datagram of the lookup thread."""

    def fetch(self, boot: int, keys: KeyArray, done: Callable[[], None]) -> None:
        """Copy the blocks that a member has."""

    def exist(self, keys: KeyArray) -> NDArray[np.uint8]:
        """The status of each key in the store."""
