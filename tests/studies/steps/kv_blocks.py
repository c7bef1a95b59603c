"""Synthetic KV blocks for measuring compression.

The distribution follows common descriptions of transformer keys and values. Each channel has its
own mean and lognormal scale, a few outlier channels are over ten times as large, and neighbouring
tokens are correlated (an autoregression). Numbers are bf16, stored token after token.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

CHANNELS = 128
"""Channels per attention head."""
_SCALE_SIGMA = 0.6
_OUTLIERS, _OUTLIER_FACTOR = 4, 12.0
_MEAN_PER_SCALE = 0.5
_LIKE_THE_LAST = 0.6
"""Correlation of a channel between neighbouring tokens."""


def kv_block(nbytes: int, seed: int) -> NDArray[np.uint8]:
    """Return a block of ``nbytes`` bytes, determined by ``seed``."""
    rng = np.random.default_rng(seed)
    scale = rng.lognormal(-0.7, _SCALE_SIGMA, CHANNELS)
    scale[rng.choice(CHANNELS, _OUTLIERS, replace=False)] *= _OUTLIER_FACTOR
    mean = rng.normal(0, _MEAN_PER_SCALE, CHANNELS) * scale
    tokens = -(-nbytes // (2 * CHANNELS))
    noise = rng.normal(0, 1, (tokens, CHANNELS))
    for token in range(1, tokens):
        fresh = np.sqrt(1 - _LIKE_THE_LAST**2) * noise[token]
        noise[token] = _LIKE_THE_LAST * noise[token - 1] + fresh
    return _as_bf16(mean + scale * noise).view(np.uint8).reshape(-1)[:nbytes]


def _as_bf16(numbers: NDArray[np.float64]) -> NDArray[np.uint16]:
    """Round to the nearest bf16, ties to even."""
    bits = numbers.astype(np.float32).view(np.uint32)
    rounded = (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16
    return rounded.astype(np.uint16)
