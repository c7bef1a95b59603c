"""The other members' copies, as features need them. An agent that works alone has none."""

# The methods have the arguments that a cluster needs.
# ruff: noqa: ARG002

from __future__ import annotations

from collections.abc import Collection, Sequence
from enum import IntEnum
from typing import NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.stamps import Stamps
from kvlane.capsule import KeyArray
from kvlane.cluster.value_marks import ValueMarks


class ValueKey(NamedTuple):
    """One NVMe key."""

    namespace: str
    is_persistent: bool
    places: KeyArray
    """The keys of the blocks that may hold its value. The last stands for an empty value."""


class ValueStore(Protocol):
    """A Store that has begun. Its caller puts the block into ``place``, and must call ``end``."""

    place: int

    async def end(self, *, is_stored: bool) -> None:
        """Give the value its copies and end the older ones, or raise a ``KvlaneError``."""


class SharedValues(Protocol):
    """The NVMe values of a cluster. A call that cannot be sure raises a ``KvlaneError``."""

    order_address: int
    """The address of the record from which lanes tell for most keys that they are settled."""

    def is_settled(self, key: ValueKey, hinted: Sequence[int]) -> bool:
        """Return whether the places that an EXIST has found need no survey."""

    async def locate(self, key: ValueKey, *, fetches: bool) -> int | None:
        """Return the place of the newest value. With ``fetches``, bring it here."""

    async def begin_store(
        self, key: ValueKey, must_exist: bool | None, *, is_empty: bool
    ) -> ValueStore | None:
        """Begin a Store; return None if its condition fails."""

    def refusal(self, cause: str) -> Exception:
        """Log why a command is refused, and return its error."""


class Whereabouts(IntEnum):
    """The result of a search for an NVMe key's value. Of two results, the higher one counts."""

    ABSENT = 0
    """It was not found, and its last known change is no Store."""
    LOST = 1
    """It was stored, and the other members lack it. A forgotten one or a backup may have it."""
    UNHEARD = 2
    """It was not found, but members that do not answer may have stored or restored one."""
    UNLISTED = 3
    """The agent seems to have it, in a namespace that nothing has recorded."""
    PRESENT = 4


class Replicas:
    """Its methods run on the agent's loop."""

    values: SharedValues | None = None

    def latest_stamp(self) -> int:
        """Return a stamp that no known deletion exceeds. Any thread may call."""
        return 0

    def restored_stamps(self, keys: KeyArray, stamps: Stamps, began: int) -> Stamps:
        """Return the stamps with which a restore brings blocks back. Any thread may call."""
        return stamps

    def value_marks(self) -> ValueMarks:
        """Return the marks of the cluster's NVMe namespaces. Any thread may call."""
        return ValueMarks()

    def position(self) -> tuple[int, int]:
        """Return this member's index among all members, and their number. Any thread may call."""
        return 0, 1

    async def whereabouts(self, places: NDArray[np.uint8]) -> NDArray[np.uint8]:
        """Return the ``Whereabouts`` of the value of each row of places."""
        return np.full(len(places), Whereabouts.ABSENT, np.uint8)

    async def persist_values(self, places: NDArray[np.uint8], owner: int) -> int:
        """Persist the values that members have only as cache; count those that fail."""
        return 0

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

    def ask_for_repair(self) -> None:
        """Have the copies of this agent's blocks counted soon, and the missing ones made."""
