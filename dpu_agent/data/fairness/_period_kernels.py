"""The keys of a tenant with ``max_age_s``, which no session without that setting can name.

Release 0.4.0 dated no block. It bound keys to a period, the Unix time divided by ``max_age_s``, and
such a block ends when no command names that period any more.
"""

from __future__ import annotations

from dpu_agent.data.counting import Words
from kvlane.kernels.jit import check, kernel

TAG_MASK = 0xFF
"""A key shows these bits of its period in the XOR of its second and third half word."""
_FACTOR, _PRIME = 0x1E3779B1, (1 << 31) - 1


@kernel
def bind_to_period(keys: Words, max_age_s: int, period: int) -> None:
    """Rewrite isolated keys in place. The marks of their tenant and their customer stay."""
    check(max_age_s > 0)
    half = (period + 1) * max_age_s * _FACTOR % _PRIME  # another for each end, for 68 years
    mask = half << 32 | half
    for key in keys:
        tagged = mask ^ (key[0] >> 32 ^ key[1] ^ period) & TAG_MASK
        key[0] ^= mask
        key[1] ^= tagged
        key[2] ^= mask
        key[3] ^= tagged
        check((key[0] >> 32 ^ key[1]) & TAG_MASK == period & TAG_MASK)


@kernel
def bind_for_good(keys: Words) -> None:
    """Rewrite the isolated keys of dated blocks, with a period that has never been the present."""
    bind_to_period(keys, 1, 0)
