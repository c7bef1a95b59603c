"""Weighted rendezvous hashing: each member draws a time for a key, and the earliest ones win.

A member's time is -ln(1 - x) / weight for a uniform x, so it comes first in proportion to its
weight. Its products stay below 63 bits, so compiled and interpreted arithmetic agree.
"""

from __future__ import annotations

import math

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.limits import FINGERPRINT_BITS
from kvlane.kernels.jit import as_int, kernel

Words = NDArray[np.int64]
_LOW = 0xFFFFFFFF
FACTORS = np.array(
    [0x9E3779B97F4A7C15, 0xBF58476D1CE4E5B9, 0x94D049BB133111EB, 0xD6E8FEB86659FD93], np.uint64
)


@kernel
def fingerprint_of(key: Words) -> int:
    """``fingerprints_of`` for kernels. Unlike operators, numpy's functions wrap around silently."""
    total = np.uint64(0)
    for i in range(len(FACTORS)):
        word = np.uint64(key[i])
        mixed = np.multiply(word ^ word >> np.uint64(32), FACTORS[i])
        total = np.add(total, np.multiply(mixed ^ mixed >> np.uint64(29), FACTORS[i]))
    return int(as_int(total >> np.uint64(64 - FINGERPRINT_BITS)))


@kernel
def _uniform(fingerprint: int, seed: int) -> float:
    mixed = fingerprint ^ seed
    mixed = ((mixed & _LOW) * 0x7FEB352D >> 15) ^ (mixed >> 31)
    mixed = (mixed & _LOW) * 0x6A09E667
    mixed = ((mixed ^ mixed >> 31) & _LOW) * 0x510E527F
    return (mixed & _LOW) / (_LOW + 1)


@kernel
def choose_homes(
    fingerprints: Words, seeds: Words, lightness: NDArray[np.float64], homes: Words
) -> None:
    """Fill each row of ``homes`` with a key's members, best first; ``lightness`` is 1 / weight."""
    last = homes.shape[1] - 1
    times = np.empty(last + 1, np.float64)
    for row in range(len(fingerprints)):
        for place in range(last + 1):
            times[place] = math.inf
        for member in range(len(seeds)):
            drawn = _uniform(fingerprints[row], seeds[member])
            # -ln(1 - x) >= x, so most members lose without a logarithm.
            if drawn * lightness[member] >= times[last]:
                continue
            time = -math.log1p(-drawn) * lightness[member]
            place = last
            while place > 0 and times[place - 1] > time:
                times[place], homes[row, place] = times[place - 1], homes[row, place - 1]
                place -= 1
            if time < times[place]:
                times[place], homes[row, place] = time, member
