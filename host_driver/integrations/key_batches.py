"""Compute ``keys.adopted_key`` for many engine hashes at once."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations._digest_kernels import BLOCK_BYTES, INITIAL, digest_blocks
from kvlane.capsule import KeyArray
from kvlane.customers import NAME_TAG, SUFFIX_BYTES, customer_of_suffix, mark_keys
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.keys import _ADOPT, adopted_key
from kvlane.limits import KEY_BYTES

# RFC 7693 §2.5: digest's length, no key, fanout and depth 1; then 28 bytes and the salt, all zero
_PARAMETERS = bytes([KEY_BYTES, 0, 1, 1]) + bytes(44) + _ADOPT.ljust(16, b"\0")
_KEY_WORDS = KEY_BYTES // 8
_FEW_KEYS = 12
"""hashlib makes fewer keys faster."""
_KEYS_AT_ONCE = 1040
"""Their state fits a core's cache. With a power of two, its rows would share cache sets."""
_START = INITIAL ^ np.frombuffer(_PARAMETERS, "<u8")


def adopted_keys(root: bytes, *columns: NDArray[np.uint8]) -> KeyArray:
    """Return one key per row. The columns of a row, joined, are one engine hash."""
    keys: KeyArray = _adopt([root], np.hstack(columns))[0]
    return keys


def keys_by_root(roots: Sequence[bytes], names: Sequence[bytes]) -> NDArray[np.uint8]:
    """Return the keys of engine hashes under several roots, by root, hash and byte.

    The key of a name that contains a ``customer_suffix`` carries that customer.
    """
    joined = b"".join(names)
    if len(names) < _FEW_KEYS or len(set(map(len, names))) > 1:
        keys = _one_by_one(roots, names)
    else:
        keys = _adopt(roots, np.frombuffer(joined, np.uint8).reshape(len(names), -1))
    if not (suffix := _suffix_in(joined)):
        return keys
    if joined.count(suffix) == len(names):
        mark_keys(keys, customer_of_suffix(suffix))
        return keys
    for row, name in enumerate(names):
        if suffix := _suffix_in(name):
            mark_keys(keys[:, row], customer_of_suffix(suffix))
    return keys


def _suffix_in(name: bytes) -> bytes:
    at = name.find(NAME_TAG)
    return name[at : at + SUFFIX_BYTES] if at >= 0 else b""


def _one_by_one(roots: Sequence[bytes], names: Sequence[bytes]) -> NDArray[np.uint8]:
    keys = bytearray().join(adopted_key(root, name) for root in roots for name in names)
    return np.frombuffer(keys, np.uint8).reshape(len(roots), len(names), KEY_BYTES)


def _adopt(roots: Sequence[bytes], names: NDArray[np.uint8]) -> NDArray[np.uint8]:
    length = KEY_BYTES + names.shape[1]
    if not JIT_ENABLED or length > BLOCK_BYTES:
        return _one_by_one(roots, [row.tobytes() for row in names])
    padded = np.zeros((len(names), BLOCK_BYTES), np.uint8)
    padded[:, KEY_BYTES:length] = names
    digests = np.empty((len(roots), len(names), _KEY_WORDS), np.uint64)
    for first in range(0, len(names), _KEYS_AT_ONCE):
        part = slice(first, first + _KEYS_AT_ONCE)
        messages = padded[part].view(np.uint64).T.copy()
        for root, own in zip(roots, digests, strict=True):
            messages[:_KEY_WORDS] = np.frombuffer(root, np.uint64)[:, None]
            digest_blocks(_START, messages, length, own[part])
    return digests.view(np.uint8)
