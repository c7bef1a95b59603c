"""Bind keys to a period of time, after whose end no command can name their blocks.

A tenant's period number is the Unix time divided by its ``max_age_s``. So all tiers, members and
backups obey the limit without keeping a time for any block.
"""

from __future__ import annotations

from dpu_agent.data.counting import Words
from dpu_agent.data.state import Connection
from kvlane.capsule import Opcode
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native._clock_kernels import wall_s
from kvlane.kernels.native.records import Address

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
def bind_to_present(keys: Words, connection: Connection, opcode: int, clock: Address[int]) -> None:
    """Bind a command's keys. ``clock`` has the clock's scratch words."""
    is_bound = opcode == Opcode.STORE.value and connection.store_period != 0
    period = connection.store_period if is_bound else wall_s(clock) // connection.max_age_s
    bind_to_period(keys, connection.max_age_s, period)
