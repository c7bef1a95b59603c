"""A block's owner as one number: the tenant's share in the low bits, the source above it.

A source is the agent's number for the namespace that stored the block, or 0 if that is unknown. So
the number of a share is also a valid owner.
"""

from __future__ import annotations

from kvlane.kernels.jit import kernel
from kvlane.limits import MAX_TENANT_SHARES

SHARE_BITS = 8
SHARE_MASK = (1 << SHARE_BITS) - 1
UNKNOWN_SOURCE = 0
MAX_SOURCE = 0xFFFF

assert MAX_TENANT_SHARES <= SHARE_MASK


def owner_number(share: int, source: int) -> int:
    """Return the owner of the blocks that a session stores."""
    assert 0 <= share <= SHARE_MASK
    assert 0 <= source <= MAX_SOURCE
    return source << SHARE_BITS | share


@kernel
def share_of(owner: int) -> int:
    """Return the share, which is all that policies see. A negative owner is the agent itself."""
    return owner if owner < 0 else owner & SHARE_MASK


@kernel
def source_of(owner: int) -> int:
    return UNKNOWN_SOURCE if owner < 0 else owner >> SHARE_BITS
