"""The room of the tenants that have a limit of stored bytes, which the stores keep current."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache._customer_kernels import ROW_SHIFT_BITS, ROW_WORDS, SKETCH_ROWS
from dpu_agent.cache._room_kernels import SKETCH_AT
from kvlane.capsule import KeyArray
from kvlane.customers import customers_of, named_customer
from kvlane.kernels.native.records import NULL, Address


class CustomerRooms:
    """A sketch of ``_customer_kernels``."""

    def __init__(self) -> None:
        self._words = np.zeros(SKETCH_ROWS * ROW_WORDS, np.int64)
        self.address: Address[int] = Address(self._words.ctypes.data)

    def of(self, customers: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return each customer's room."""
        rooms: NDArray[np.int64] = self._words[_places_of(customers)].min(axis=0)
        return rooms

    def before(self, customers: NDArray[np.int64], rooms: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the room that each new block's customer has with the blocks before it."""
        order = np.argsort(customers, kind="stable")
        sums = np.cumsum(rooms[order]) - rooms[order]
        before = self.of(customers)
        before[order] += sums - sums[np.searchsorted(customers[order], customers[order])]
        return before

    def add(self, customers: NDArray[np.int64], rooms: NDArray[np.int64]) -> None:
        """Count blocks."""
        for places in _places_of(customers):
            np.add.at(self._words, places, rooms)


def _places_of(customers: NDArray[np.int64]) -> NDArray[np.int64]:
    rows = np.arange(SKETCH_ROWS)[:, None]
    return rows * ROW_WORDS + (customers >> rows * ROW_SHIFT_BITS) % ROW_WORDS


class Tallies:
    """One word for each tenant, and the table of ``_tally_kernels``."""

    def __init__(self, tenants: Iterable[str] = ()) -> None:
        """With any tenant, all customers are counted too."""
        self._words = {name: np.zeros(1, np.int64) for name in tenants}
        self._customers = np.array([*map(named_customer, self._words)], np.int64)
        self.by_source = np.zeros(SKETCH_AT + 1, np.int64)
        self.rooms = CustomerRooms() if self._words else None
        self.by_source[SKETCH_AT] = self.rooms.address if self.rooms else NULL

    def __len__(self) -> int:
        return len(self._words)

    def assign(self, source: int, tenant: str) -> None:
        """Count a source for a tenant. Call this before the source has a block."""
        self.by_source[source] = self.address_of(tenant)

    def address_of(self, tenant: str) -> Address[int]:
        """Return the address of a tenant's word, or NULL if it has none."""
        return Address(self._words[tenant].ctypes.data) if tenant in self._words else NULL

    def are_limited(self, keys: KeyArray) -> NDArray[np.bool_]:
        """Return which blocks belong to a customer that has one of the names."""
        return np.isin(customers_of(keys), self._customers)

    def nbytes(self, tenant: str) -> int:
        """Return the room of the tenant or customer of this name, or 0 if it is not counted."""
        if self.rooms is None or tenant not in self._words:
            return 0
        return int(self._words[tenant][0] + self.rooms.of(np.array([named_customer(tenant)]))[0])
