"""The encodings of block hashes in KV events."""

from __future__ import annotations

from typing import NamedTuple

from kvlane.limits import KEY_BYTES

type Hash = bytes | int
"""A block's hash: bytes, or an unsigned number of 64 bits."""

NUMBER_HASH_BYTES = 8


class HashForm(NamedTuple):
    """The encoding of a key in msgpack."""

    mark: bytes
    """The msgpack header before each hash."""
    key_bytes: int
    """The number of bytes from the key's end that follow the mark."""


HASH_FORMS = {
    "bytes": HashForm(bytes([0xC4, KEY_BYTES]), KEY_BYTES),
    "integers": HashForm(b"\xcf", NUMBER_HASH_BYTES),
}
"""The forms by their names in the agent's settings."""


def number_of(long_hash: bytes) -> int:
    """Shorten a hash to the integer of its last 8 bytes, as vLLM does."""
    return int.from_bytes(long_hash[-NUMBER_HASH_BYTES:], "big")
