"""Block keys: prefix-chained hashes of tokens, salted by tenant and bound to a namespace.

A key is a pure function of content. It depends on no process seed and on no Python
hash, so that two processes on two machines name a block alike (golden vectors in tests).

    root        = H("root",  salt; canonical descriptor)
    key(block)  = H("block", parent key | u32 token count | u32 tokens | u32 length | extra)
    adopted key = H("adopt", root | engine's own block hash)

H is BLAKE2b with a 32-byte digest and the first argument as its personalisation; the
tenant's salt keys the root, so without it no key of that tenant can be made.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import blake2b
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.capsule import KeyArray
from kvlane.errors import ConfigError
from kvlane.limits import KEY_BYTES
from kvlane.namespace import Namespace

_ROOT = b"kvlane-root-v1"
_BLOCK_HASHER = blake2b(digest_size=KEY_BYTES, person=b"kvlane-block-v1")
_ADOPT = b"kvlane-adopt-v1"
MAX_SALT_BYTES = 64
"""The longest key that BLAKE2b accepts."""


def root_key(namespace: Namespace, salt: bytes = b"") -> bytes:
    """The parent of every first block of a namespace and tenant."""
    if len(salt) > MAX_SALT_BYTES:
        raise ConfigError(f"a tenant's salt has at most {MAX_SALT_BYTES} bytes, not {len(salt)}")
    hasher = blake2b(namespace.canonical(), digest_size=KEY_BYTES, person=_ROOT, key=salt)
    return hasher.digest()


def token_array(tokens: Sequence[int] | NDArray[np.integer[Any]]) -> NDArray[np.uint32]:
    """Convert token ids to uint32. Refuse any that would wrap, or two prompts could share a key."""
    array = np.asarray(tokens)
    if array.dtype == np.dtype("<u4") and array.ndim == 1:
        return array
    if array.size == 0:
        return np.empty(0, "<u4")
    if array.ndim != 1 or array.dtype.kind not in "iu":
        raise ConfigError("token ids must be a flat sequence of integers")
    low, high = int(array.min()), int(array.max())
    if low < 0 or high >= 1 << 32:
        raise ConfigError(f"token ids must be 0 to 2^32 - 1, not {low if low < 0 else high}")
    return array.astype("<u4")


def _require_key(name: str, key: bytes) -> None:
    if not isinstance(key, bytes | bytearray | memoryview):
        raise ConfigError(f"{name} is {key!r:.40}; a block key is {KEY_BYTES} bytes")
    # The hashed bytes are unambiguous only because all keys have the same length.
    if len(key) != KEY_BYTES:
        raise ConfigError(f"{name} has {len(key)} bytes; a block key has {KEY_BYTES}")


def block_key(
    parent: bytes, tokens: Sequence[int] | NDArray[np.integer[Any]], extra: bytes = b""
) -> bytes:
    """Return the key of the block that holds ``tokens`` and follows the block ``parent``.

    ``extra`` is any other input that shapes the block, such as image hashes or a cache salt. Raises
    ``ConfigError`` for an invalid parent, or token ids outside unsigned 32 bits.
    """
    _require_key("the parent", parent)
    if isinstance(extra, str):
        raise ConfigError("extra is a str; pass bytes, such as text.encode()")
    ids = token_array(tokens)
    return _chain(parent, [ids.tobytes()], len(ids), extra)[0]


def _chain(parent: bytes, blocks: list[bytes], block_tokens: int, extra: bytes) -> list[bytes]:
    """Return the keys of consecutive blocks of packed tokens."""
    head = block_tokens.to_bytes(4, "little")
    tail = b"".join((len(extra).to_bytes(4, "little"), extra))
    keys = []
    for block in blocks:
        hasher = _BLOCK_HASHER.copy()  # quicker than a new one
        hasher.update(b"".join((parent, head, block, tail)))
        keys.append(parent := hasher.digest())
    return keys


def block_chain(
    root: bytes, tokens: Sequence[int] | NDArray[np.integer[Any]], block_tokens: int
) -> list[bytes]:
    """Keys of all full blocks of a prompt; a partial tail has no key."""
    if not hasattr(block_tokens, "__index__"):
        raise ConfigError(f"block_tokens is {block_tokens!r}; pass a whole number")
    if block_tokens <= 0:
        raise ConfigError(f"block_tokens must be positive, not {block_tokens}")
    ids = token_array(tokens)
    if len(ids) < block_tokens:
        return []
    _require_key("the parent", root)
    packed, step = ids.tobytes(), ids.itemsize * int(block_tokens)
    blocks = [packed[end - step : end] for end in range(step, len(packed) + 1, step)]
    return _chain(root, blocks, int(block_tokens), b"")


def adopted_key(root: bytes, engine_hash: bytes) -> bytes:
    """A key from an engine's own chained block hash."""
    _require_key("the root", root)
    try:
        joined = root + engine_hash
    except TypeError:
        raise ConfigError(
            f"engine_hash is {engine_hash!r}; pass bytes, such as bytes.fromhex(text) or "
            f"number.to_bytes(8, 'little')"
        ) from None
    return blake2b(joined, digest_size=KEY_BYTES, person=_ADOPT).digest()


def pack_keys(keys: Iterable[bytes]) -> KeyArray:
    """Pack keys into an (n, 32) array; raise ``ConfigError`` for an invalid key."""
    listed = list(keys)
    # The sets avoid a Python loop in the usual case, where all keys are valid.
    if set(map(type, listed)) != {bytes} or set(map(len, listed)) != {KEY_BYTES}:
        for index, key in enumerate(listed):
            _require_key(f"key {index}", key)
    return np.frombuffer(b"".join(listed), np.uint8).reshape(len(listed), KEY_BYTES)


def key_names(keys: KeyArray) -> list[bytes]:
    """Reverse ``pack_keys``, without a Python loop."""
    names: list[bytes] = np.ascontiguousarray(keys).view(f"V{KEY_BYTES}").ravel().tolist()
    return names
