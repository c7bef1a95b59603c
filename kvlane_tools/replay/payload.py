"""A block's bytes as a function of its key, so that verifying needs no stored copy."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from kvlane.capsule import KeyArray
from kvlane.errors import ConfigError
from kvlane.limits import KEY_BYTES, MAX_BLOCK_BYTES, MIN_BLOCK_BYTES
from kvlane_tools.replay._payload_kernels import count_wrong, fill_words

WORD_BYTES = 8
"""Bytes per generator step; a payload's length is a multiple of this."""


def check_block_bytes(block_bytes: int) -> None:
    """Raise ``ConfigError`` if payloads cannot have this length."""
    if not MIN_BLOCK_BYTES <= block_bytes <= MAX_BLOCK_BYTES or block_bytes % WORD_BYTES:
        raise ConfigError(
            f"block bytes must be a multiple of {WORD_BYTES} from {MIN_BLOCK_BYTES} to "
            f"{MAX_BLOCK_BYTES}, not {block_bytes}"
        )


def fill(blocks: NDArray[np.uint8], keys: KeyArray) -> None:
    """Write the payload of ``keys`` (n, 32) into ``blocks`` (n, block_bytes), C-contiguous."""
    words, key_words = _as_words(blocks, keys)
    with np.errstate(over="ignore"):  # the arithmetic is modulo 2^64; plain numpy would warn
        fill_words(words, key_words)


def verify(blocks: NDArray[np.uint8], keys: KeyArray) -> int:
    """Count the rows that differ from their key's payload; shapes as for ``fill``."""
    words, key_words = _as_words(blocks, keys)
    with np.errstate(over="ignore"):
        return int(count_wrong(words, key_words))


def _as_words(
    blocks: NDArray[np.uint8], keys: KeyArray
) -> tuple[NDArray[np.uint64], NDArray[np.uint64]]:
    """Check the shapes and view both arrays as 64-bit words, the kernels' only signature."""
    if blocks.ndim != 2 or keys.shape != (len(blocks), KEY_BYTES):
        raise ConfigError(
            f"payload needs blocks (n, block_bytes) and keys (n, {KEY_BYTES}), not "
            f"{blocks.shape} and {keys.shape}"
        )
    if not blocks.flags.c_contiguous or blocks.shape[1] % WORD_BYTES:
        raise ConfigError(
            f"payload blocks must be contiguous rows of a multiple of {WORD_BYTES} bytes"
        )
    # Keys are copied: arrays made from bytes are read-only, which is another type to numba.
    return blocks.view(np.uint64), np.array(keys, order="C").view(np.uint64)
