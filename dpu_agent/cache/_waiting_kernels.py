"""The ledger's count of the STOREs that wait for room, to which several threads contribute."""

from __future__ import annotations

from kvlane.kernels.jit import kernel
from kvlane.kernels.native.atomics import fetch_add


@kernel
def add_waiting(address: int, stores: int) -> None:
    """Change the count at ``BlockStore.waiting_address``."""
    fetch_add(address, stores)
