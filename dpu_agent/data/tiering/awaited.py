"""The interface between the data path and the lower tiers."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from dpu_agent.data.state import Notices
from dpu_agent.data.tiering.room_queue import RoomClient
from kvlane.capsule import KeyArray, Opcode

NONE_REMOVED: NDArray[np.bool_] = np.zeros(0, np.bool_)
"""The ``removed`` argument for a command that removes nothing."""
NONE_REFUSED: NDArray[np.uint8] = np.zeros(0, np.uint8)
"""The ``refusals`` argument for a command whose keys all go on."""


@dataclass(frozen=True, slots=True)
class AwaitedBlocks:
    """A command that waits for the lower tiers, and the keys that it waits for."""

    opcode: Opcode
    """RETRIEVE waits for promotion, STORE for persistence, DELETE for durable removal."""
    keys: KeyArray
    """Shape (n, 32), a copy."""
    connection: int
    """This field and the next three identify the command; see ``ResumedCommand``."""
    serial: int
    row: int
    number: int
    max_age_s: int = 0
    """If it is set, the command has not begun, and waits until the blocks of that age have gone."""


class TiersBelow(Protocol):
    """The lower tiers as a lane sees them. The lane's thread calls, so no method may block."""

    @property
    def low_water_bytes(self) -> int:
        """The room that should be free in the top tier."""

    @property
    def room(self) -> RoomClient:
        """The lane's handle on the top tier's room queue."""

    @property
    def notices(self) -> Notices:
        """Selects the chains that are passed to ``notice``."""

    def notice(self, chain: KeyArray) -> None:
        """Receive a copy of a MATCH's chain, with shape (n, 32)."""

    def take(self, awaited: AwaitedBlocks) -> None:
        """Start the work that a command waits for; call the server's ``resume`` when it ends."""
