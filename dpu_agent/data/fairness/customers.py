"""The shares and quotas of customers, as the lanes read them.

Every entry of the settings may name a customer, so each has a row under the id of its name.

A customer without a share stores into its tenant's. Beyond ``customer_share_bytes`` it stores into
that of ``ANYBODY``, so a busy one cannot fill the share in which the quiet ones are.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.tenant_names import names_of
from dpu_agent.cache._source_kernels import SHARE_MASK
from dpu_agent.cache.tallies import CustomerRooms
from dpu_agent.data.fairness.config import TenantQuota
from kvlane.capsule import KeyArray
from kvlane.customers import NO_CUSTOMER, customers_of, named_customer
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import NULL, Address, dtype_of

ANY_TENANT = -1
"""The ``tenant_bits`` of a session that no policy binds."""


class Table:
    """The customers' terms, which all lanes share."""

    entries: Address[Entry]  # sorted by customer
    entry_count: int
    sketch: Address[int]  # of the customers' rooms, or NULL
    share_bytes: Address[int]  # each share's ``customer_share_bytes``


class Entry:
    """The number of a customer's share, and its limit of stored bytes; 0 is none."""

    customer: int
    share: int
    most: int


TABLE = dtype_of(Table)
ENTRY = dtype_of(Entry)
table_at = accessor(Table)
entry_at = accessor(Entry)


class CustomerTerms:
    """The entries stay the same until the agent stops. Any thread may call."""

    def __init__(
        self,
        shares: Mapping[str, int] | None = None,
        quotas: Mapping[str, TenantQuota] | None = None,
        usual_bytes: Mapping[str, int] | None = None,
        share_bytes: Mapping[str, int] | None = None,
        rooms: CustomerRooms | None = None,
    ) -> None:
        """``usual_bytes`` and ``share_bytes`` have the tenants' limits for each customer."""
        self._rooms = rooms if share_bytes else None
        self._share_bytes = np.zeros(SHARE_MASK + 1, np.int64)
        self._share_numbers = shares or {}
        self.set_usual_limits(usual_bytes or {}, share_bytes or {})
        self._shares = {named_customer(name): share for name, share in (shares or {}).items()}
        limited = (name for name, quota in (quotas or {}).items() if quota.stored_bytes)
        self._customers = sorted({*self._shares, *map(named_customer, limited)})
        self._entries = np.zeros(len(self._customers), ENTRY)
        self._entries["customer"] = self._customers
        self._entries["share"] = [self._shares.get(each, 0) for each in self._customers]
        self.set_limits(quotas or {})
        sketch = rooms.address if rooms else 0
        row = self._entries.ctypes.data, len(self._entries), sketch, self._share_bytes.ctypes.data
        self._table = np.array([row], TABLE)
        is_used = self._customers or sketch
        self.address: Address[Table] = Address(self._table.ctypes.data) if is_used else NULL
        """NULL if no customer can have a share or a quota."""

    def set_limits(self, quotas: Mapping[str, TenantQuota]) -> None:
        """Take the entries' limits of stored bytes."""
        limits = {named_customer(name): quota.stored_bytes for name, quota in quotas.items()}
        self._entries["most"] = [limits.get(each, 0) for each in self._customers]

    def set_usual_limits(
        self, usual_bytes: Mapping[str, int], share_bytes: Mapping[str, int]
    ) -> None:
        """Take the tenants' limits for each customer."""
        self._usual_bytes = usual_bytes
        for name, share in self._share_numbers.items():
            self._share_bytes[share] = share_bytes.get(name, 0)

    def usual_bytes_in(self, namespace: str) -> int:
        """Return the limit of a namespace's customers without an entry; 0 is none."""
        return next(filter(None, map(self._usual_bytes.get, names_of(namespace))), 0)

    def with_shares(
        self,
        keys: KeyArray,
        owners: NDArray[np.int64],
        rooms: NDArray[np.int64],
        loaded: CustomerRooms | None = None,
    ) -> NDArray[np.int64]:
        """Return the owners of new blocks, with the shares that ``owner_of_key`` would choose.

        The start counts its blocks in ``loaded``, since the stores do not count them yet.
        """
        if not self._shares or not (customers := customers_of(keys)).any():
            return owners
        if self._rooms:
            before = (loaded or self._rooms).before(customers, rooms)
            if loaded:
                loaded.add(customers, rooms)
            most = self._share_bytes[owners & SHARE_MASK]
            is_beyond = (customers != NO_CUSTOMER) & (most != 0) & (before >= most)
            owners = np.where(is_beyond, owners & ~SHARE_MASK, owners)
        for customer, share in self._shares.items():
            owners = np.where(customers == customer, owners & ~SHARE_MASK | share, owners)
        return owners
