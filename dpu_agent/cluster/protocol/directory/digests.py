"""Digests, by which a holder finds the entries that one of its homes has wrong.

A digest is the XOR of the low bits of fingerprints, so each side follows its changes. The holder
has one for each partition. A home has one for each holder and bucket of 256 partitions, so that
all of them fit a datagram.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.limits import (
    BUCKET_SHIFT,
    BUCKETS,
    FINGERPRINT_BITS,
    PARTITION_SHIFT,
)
from dpu_agent.cluster.protocol.placement.homes import Words
from kvlane.errors import ProtocolError

_DIGEST = np.dtype("<u4")
_LOW = (1 << PARTITION_SHIFT) - 1


class Digests:
    """One digest for each range of ``1 << shift`` fingerprints."""

    def __init__(self, shift: int) -> None:
        self._shift = shift
        self._digests: NDArray[np.uint32] = np.zeros(1 << FINGERPRINT_BITS - shift, _DIGEST)

    def toggle(self, fingerprints: Words) -> None:
        """Count fingerprints that have come or gone."""
        low = (fingerprints & _LOW).astype(_DIGEST)
        np.bitwise_xor.at(self._digests, fingerprints >> self._shift, low)

    def used(self) -> Words:
        """Return the first fingerprint of each range that has any."""
        firsts: Words = np.flatnonzero(self._digests) << self._shift
        return firsts

    def of_buckets(self, firsts: Words) -> bytes:
        """Return the buckets' digests as they travel, counting only the ranges at ``firsts``."""
        buckets = np.zeros(BUCKETS, _DIGEST)
        np.bitwise_xor.at(buckets, firsts >> BUCKET_SHIFT, self._digests[firsts >> self._shift])
        return buckets.tobytes()

    def differing(self, theirs: bytes) -> list[int]:
        """Return the ranges whose digests differ from those of a message."""
        if len(theirs) != self._digests.nbytes:
            raise ProtocolError(f"{len(theirs)} bytes are no digests; check the sender")
        found: list[int] = np.flatnonzero(np.frombuffer(theirs, _DIGEST) != self._digests).tolist()
        return found

    def clear(self, index: int) -> None:
        """Count a range as empty."""
        self._digests[index] = 0
