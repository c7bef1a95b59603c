"""The part of a member's journal from which lanes tell that an NVMe value is the newest.

Invariants:
- A row's count of keys is never negative, and the row has a floor exactly while it has keys.
- A row's floor is at least that of each of its keys.
"""

from __future__ import annotations

import ctypes
import struct
from collections import Counter
from collections.abc import Iterable
from typing import Any, cast

import numpy as np

from dpu_agent.cache.stamps import FLOOR_COUNT, ORDER, Order
from dpu_agent.cluster.protocol.deletions.journal import DeletionJournal
from dpu_agent.cluster.protocol.limits import NEVER
from kvlane.kernels.native.records import Address

_Record: Any = np.ctypeslib.as_ctypes_type(cast(Any, ORDER))
_WORDS = struct.Struct("<q8xq8x")


class ValueOrder:
    """Keeps an ``ORDER`` record. Keys that share a row of its floors get the highest of them."""

    def __init__(self, journal: DeletionJournal, tenants: Iterable[int]) -> None:
        """``tenants`` has the ``KeyMap.tenant`` of each NVMe namespace."""
        self._journal, self._tenants = journal, set(tenants)
        self._floors = np.zeros(FLOOR_COUNT if self._tenants else 0, np.int64)
        self._key_counts = Counter[int]()
        """The number of keys with a floor in each row."""
        self._record = _Record(floors=self._floors.ctypes.data, complete_at=NEVER)
        self.address: Address[Order] = Address(ctypes.addressof(self._record))
        if self._tenants:
            journal.floors.watch(self._note_floor)

    def _assert_invariants(self, row: int, floor: int) -> None:
        assert self._key_counts[row] >= 0
        assert bool(self._floors[row]) == bool(self._key_counts[row])
        assert self._floors[row] >= floor

    def publish(self, complete_at: int, leased_until: int) -> None:
        """Show the journal's stamps, and the two times of ``ORDER``."""
        record, journal = self._record, self._journal
        record.complete_at = complete_at
        record.base_stamp, record.forgotten_stamp = journal.base_stamp, journal.forgotten_stamp
        record.leased_until = leased_until

    def _note_floor(self, key: bytes, former: int, floor: int) -> None:
        first, third = _WORDS.unpack(key)
        if first ^ third not in self._tenants:
            return
        row = first & (FLOOR_COUNT - 1)
        self._key_counts[row] += bool(floor) - bool(former)
        if self._key_counts[row]:
            self._floors[row] = max(self._floors[row], floor)
        else:
            self._floors[row] = 0
            del self._key_counts[row]
        self._assert_invariants(row, floor)
