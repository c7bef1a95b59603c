"""The interface between the data path and the lower tiers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import numpy as np
from numpy.typing import ArrayLike, NDArray

from dpu_agent.data.state import Notices
from kvlane.capsule import KeyArray, Opcode

NONE_REMOVED: NDArray[np.bool_] = np.zeros(0, np.bool_)
"""The ``removed`` argument for a command that removes nothing."""
NONE_REFUSED: NDArray[np.uint8] = np.zeros(0, np.uint8)
"""The ``refusals`` argument for a command whose keys all go on."""


@dataclass(frozen=True, slots=True)
class AwaitedBlocks:
    """A command that waits for the lower tiers, and the keys that it waits for."""

    opcode: Opcode
    """RETRIEVE waits for promotion, STORE for room or persistence, DELETE for durable removal."""
    keys: KeyArray
    """Shape (n, 32), a copy."""
    connection: int
    """This field and the next three identify the command; see ``ResumedCommand``."""
    serial: int
    row: int
    number: int
    arrived_at: int
    """The command's time of arrival, or of admission by its quota, in nanoseconds."""
    wants_slots: bool
    """True for a STORE that waits for room."""
    lengths: ArrayLike = ()
    """The bytes that such a STORE will reserve for each key."""


class TiersBelow(Protocol):
    """The lower tiers as a lane sees them. The lane's thread calls, so no method may block."""

    @property
    def low_water_bytes(self) -> int:
        """The server calls ``press`` when the top tier has less free room than this."""

    @property
    def notices(self) -> Notices:
        """Selects the chains that are passed to ``notice``."""

    def notice(self, chain: KeyArray) -> None:
        """Receive a copy of a MATCH's chain, with shape (n, 32)."""

    def take(self, awaited: AwaitedBlocks) -> None:
        """Start the work that a command waits for; call the server's ``resume`` when it ends."""

    def press(self) -> None:
        """Start demoting, because little room is free."""
