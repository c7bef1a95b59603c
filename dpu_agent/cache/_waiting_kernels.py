"""The ledger's count of the STOREs that wait for room, to which several threads contribute."""

from __future__ import annotations

from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.atomics import fetch_add
from kvlane.kernels.native.records import Address


@kernel
def add_waiting(address: Address[int], stores: int) -> None:
    """Change the count at ``BlockStore.waiting_address``."""
    former = fetch_add(address, stores)
    check(former + stores >= 0)
