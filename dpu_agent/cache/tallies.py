"""The room of the tenants that have a limit of stored bytes, which the stores keep current."""

from __future__ import annotations

from collections.abc import Iterable

import numpy as np

from dpu_agent.cache._source_kernels import MAX_SOURCE


class Tallies:
    """One word for each tenant, and the table of ``_tally_kernels``."""

    def __init__(self, tenants: Iterable[str] = ()) -> None:
        self._words = {name: np.zeros(1, np.int64) for name in tenants}
        self.by_source = np.zeros(MAX_SOURCE + 1, np.int64)

    def __len__(self) -> int:
        return len(self._words)

    def assign(self, source: int, tenant: str) -> None:
        """Count a source for a tenant. Call this before the source has a block."""
        self.by_source[source] = self.address_of(tenant)

    def address_of(self, tenant: str) -> int:
        """Return the address of a tenant's word, or 0 if it has none."""
        return int(self._words[tenant].ctypes.data) if tenant in self._words else 0

    def nbytes(self, tenant: str) -> int:
        """Return the room of a tenant's blocks, or 0 if it is not counted."""
        return int(self._words[tenant][0]) if tenant in self._words else 0
