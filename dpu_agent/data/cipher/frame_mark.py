"""The first 16 bytes of a frame, which is a block that has passed a pipeline.

The mark depends on the block's key, so no raw block has it by accident, not even a copy of a frame.
"""

from __future__ import annotations

import struct

MARK_BYTES = 16
_WORDS = struct.Struct("<2q")
MAGIC_LOW, MAGIC_HIGH = _WORDS.unpack(b"kvlane:pipeline!")


def mark_of(key: bytes) -> bytes:
    """Return the key's first 16 bytes, XOR the magic."""
    low, high = _WORDS.unpack_from(key)
    return _WORDS.pack(low ^ MAGIC_LOW, high ^ MAGIC_HIGH)
