"""The token bucket of replays in virtual time, which equals ``base/rate_limiter.py``."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from kvlane.kernels.jit import kernel

NS_PER_S = 1_000_000_000
UNLIMITED = 0
_NEVER = -1

BUCKET = np.dtype([("bytes_per_s", "f8"), ("tokens", "f8"), ("filled_ns", "i8")])
"""``tokens`` is the available bytes, negative in debt; ``filled_ns`` is the last refill."""


def new_bucket(bytes_per_s: int) -> NDArray[np.void]:
    """Return a full bucket: shape (1,), dtype BUCKET."""
    bucket = np.zeros(1, BUCKET)
    bucket["bytes_per_s"] = bucket["tokens"] = bytes_per_s
    bucket["filled_ns"] = _NEVER
    return bucket


@kernel
def is_open(bucket: NDArray[np.void], now: int) -> bool:
    """Refill the bucket and return whether it has tokens. ``now`` (ns) must not decrease."""
    record = bucket[0]
    rate = record["bytes_per_s"]
    if rate == UNLIMITED:
        return True
    if record["filled_ns"] != _NEVER:
        gained = rate * float(now - record["filled_ns"]) / NS_PER_S
        record["tokens"] = min(record["tokens"] + gained, rate)
    record["filled_ns"] = now
    return bool(record["tokens"] > 0.0)


@kernel
def take(bucket: NDArray[np.void], nbytes: int) -> None:
    """Charge bytes to the bucket; call ``is_open`` first."""
    record = bucket[0]
    if record["bytes_per_s"] != UNLIMITED:
        record["tokens"] -= nbytes


@kernel
def opens_in_ns(bucket: NDArray[np.void]) -> int:
    """Return the time from the last refill until the bucket opens; 0 if it is open."""
    record = bucket[0]
    if record["bytes_per_s"] == UNLIMITED or record["tokens"] > 0.0:
        return 0
    return int(-record["tokens"] / record["bytes_per_s"] * NS_PER_S) + 1
