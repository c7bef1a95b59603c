"""Convert hits into saved prefill work and estimated load times."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from kvlane_tools.planning.accesses import Accesses
from kvlane_tools.planning.profile import LatencyProfile

Values = NDArray[np.float64]


@dataclass(frozen=True, slots=True)
class Spread:
    """The mean and percentiles of a sample; None for an empty sample."""

    count: int
    mean: float | None = None
    p50: float | None = None
    p90: float | None = None
    p99: float | None = None

    @classmethod
    def of(cls, values: NDArray[np.number]) -> Spread:
        """Summarize values, interpolating the percentiles."""
        if not len(values):
            return cls(0)
        p50, p90, p99 = (float(each) for each in np.percentile(values, [50, 90, 99]))
        return cls(len(values), float(values.mean()), p50, p90, p99)


@dataclass(frozen=True, slots=True)
class Prefill:
    """The prefill work of all prompts, and the part that the cache saves."""

    tokens_asked: int
    tokens_saved: int
    """Tokens in prefix hits."""
    flops_saved: float
    tokens_left: Spread
    """Tokens left to compute, per request."""
    tokens_left_without_cache: Spread
    seconds_saved: float | None
    """Accelerator time; None if the profile has no prefill rate."""


def tokens_left(accesses: Accesses, served: NDArray[np.int32], block_tokens: int) -> Values:
    """Return each prompt's tokens left to compute; its last block may be partial."""
    held = np.minimum(served.sum(axis=1, dtype=np.int64) * block_tokens, accesses.input_tokens)
    left: Values = (accesses.input_tokens - held).astype(np.float64)
    return left


def prefill_of(accesses: Accesses, served: NDArray[np.int32], profile: LatencyProfile) -> Prefill:
    """Compute the savings from each request's prefix hits by tier."""
    left = tokens_left(accesses, served, profile.model.block_tokens)
    asked = int(accesses.input_tokens.sum())
    saved = asked - int(left.sum())
    flops = saved * profile.model.flops_per_token
    per_second = profile.accelerator.prefill_tflops * 1e12
    return Prefill(
        tokens_asked=asked,
        tokens_saved=saved,
        flops_saved=flops,
        tokens_left=Spread.of(left),
        tokens_left_without_cache=Spread.of(accesses.input_tokens),
        seconds_saved=flops / per_second if per_second else None,
    )


def load_ms(
    served: NDArray[np.int32], tiers: Sequence[str], profile: LatencyProfile, block_bytes: int
) -> dict[str, Values]:
    """Return each tier's load times, for the requests that have hits in it."""
    times: dict[str, Values] = {}
    for column, tier in enumerate(tiers):
        figures = profile.of(tier)
        blocks = served[:, column]
        found = blocks[blocks > 0].astype(np.float64)
        bytes_per_ms = figures.gigabytes_per_second * 1e6
        times[tier] = figures.latency_us / 1e3 + found * block_bytes / bytes_per_ms
    return times


def first_token_ms(
    accesses: Accesses,
    served: NDArray[np.int32],
    tiers: Sequence[str],
    profile: LatencyProfile,
    block_bytes: int,
) -> Values:
    """Estimate each request's time to first token: loading tier by tier, then prefill, without
    queueing. The result is empty if the profile has no prefill rate."""
    per_ms = profile.accelerator.prefill_tflops * 1e9
    if per_ms == 0:
        return np.empty(0)
    left = tokens_left(accesses, served, profile.model.block_tokens)
    total: Values = left * profile.model.flops_per_token / per_ms
    for column, times in enumerate(load_ms(served, tiers, profile, block_bytes).values()):
        total[served[:, column] > 0] += times
    return total
