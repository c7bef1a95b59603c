"""The arithmetic of the SSD tier's space. ``kvlane size`` uses it, so it imports no kernels."""

from __future__ import annotations

PROTECTED_SHARE = 0.875
LEAST_PROTECTED_SHARE = 0.8
COSTLY_SHARE = 0.6
"""The protected share of the best segment above which the policy must protect less."""
_OPEN_SEGMENTS = 2
_AHEAD_PART = 200
_MOST_AHEAD_PART = 16
_WRITES_AHEAD = 2


def ahead_bytes_of(segments: int, segment_bytes: int, write_bytes: int) -> int:
    """Return the free room below which a directory reclaims, if it takes writes of this length."""
    whole_bytes = segments * segment_bytes
    for_writes = min(_WRITES_AHEAD * write_bytes, whole_bytes // _MOST_AHEAD_PART)
    return max(segment_bytes // 2, whole_bytes // _AHEAD_PART, for_writes)


def persistent_bytes_of(capacity_bytes: int, row_bytes: int) -> int:
    """Return the bytes that persistent and held blocks may take, so that some segment stays worth
    emptying. ``row_bytes`` is the size of one segment in each directory."""
    return int(LEAST_PROTECTED_SHARE * max(capacity_bytes - _OPEN_SEGMENTS * row_bytes, 0))


def protected_bytes_of(
    segments: int, segment_bytes: int, ahead_bytes: int, share: float = PROTECTED_SHARE
) -> int:
    """Return the bytes that the policy protects in the sealed segments of a directory."""
    sealed = max(segments - _OPEN_SEGMENTS - ahead_bytes // segment_bytes, min(segments, 1))
    return int(share * sealed * segment_bytes)
