"""The memory that an agent needs for each block of a tier."""

from __future__ import annotations

from collections.abc import Mapping

SLOT_BYTES: Mapping[str, int] = {
    "arc": 144,
    "clock": 9,
    "clock_age": 24,
    "lfu": 44,
    "lfu_decay": 28,
    "lru": 8,
    "lru_k": 348,
    "mq": 240,
    "reuse": 683,
    "s3_fifo": 100,
    "sieve": 9,
    "two_q": 84,
    "w_tinylfu": 32,
}
"""The memory that each policy allocates for a slot."""
_STORE_BYTES = 75
"""A slot's key, state, hash entry, namespace, age, location and marks."""
_OWNER_BYTES = 9
"""The order of persistent blocks, which each share has for all slots."""
_LOG_BYTES = 49
"""A record's place and its fingerprint."""
_START_BYTES = 74
"""The list of a start. Dead records and tombstones take less than that in a running agent."""
_EXTENT_BYTES = 56
"""A block's place in a memory tier, and its part of the free lists."""
_MEMBER_BYTES = 24
"""A stamp, and the slot's fingerprint as it was announced."""
_ENTRY_BYTES = 16
"""An entry in a table of fingerprints that has just grown, with the allocator's waste."""


def block_index_bytes(policies: list[str]) -> int:
    """Return the memory for one block on SSD at its peak, given the policy of each share."""
    return _STORE_BYTES + _LOG_BYTES + _START_BYTES + _owners_bytes(policies)


def memory_slot_bytes(policies: list[str]) -> int:
    """Return the same for a block of a memory tier, without its payload."""
    return _STORE_BYTES + _EXTENT_BYTES + _owners_bytes(policies)


def _owners_bytes(policies: list[str]) -> int:
    return sum(_OWNER_BYTES + SLOT_BYTES[name] for name in policies)


def member_block_bytes(replicas: int) -> int:
    """Return the most that a cluster adds for a block: the holder's entry and those of homes."""
    return _MEMBER_BYTES + _ENTRY_BYTES * (1 + replicas)
