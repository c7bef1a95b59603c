"""The values of a cluster, as the NVMe target uses them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple, Protocol

from dpu_agent.cache.stamps import Order
from kvlane.capsule import KeyArray
from kvlane.kernels.native.records import Address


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

    order_address: Address[Order]
    """The record from which lanes tell for most keys that they are settled."""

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
