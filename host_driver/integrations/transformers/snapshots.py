"""Snapshots: the windows, the states and the unfinished block of a hybrid model's cache.

Neither a window nor a state can be cut back, so a snapshot resumes a prompt at one exact length.
Its bytes are their own length (8 bytes, little-endian) and a safetensors file, cut into blocks.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import safetensors.torch

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.nonfinite import NonfiniteDrops
from host_driver.integrations.transformers.tensors import Tensors
from kvlane.keys import adopted_key, block_key
from kvlane.limits import MAX_KEYS_PER_CAPSULE

_LENGTH_BYTES = 8
_CALL_BYTES = 32 << 20


class Snapshots:
    """Stores and finds snapshots by the tokens that they follow."""

    def __init__(
        self, link: AgentLink, block_tokens: int, block_bytes: int, drops: NonfiniteDrops
    ) -> None:
        self._drops = drops
        self._link, self._block_tokens, self._block_bytes = link, block_tokens, block_bytes
        self._at_once = max(_CALL_BYTES // block_bytes, 1)

    def key(self, chain: Sequence[bytes], ids: Any, tokens: int) -> bytes:
        """Return the key of a snapshot's first block; ``chain`` is the root and the keys."""
        whole = tokens // self._block_tokens
        return block_key(chain[whole], ids[whole * self._block_tokens : tokens], b"snapshot")

    def lengths(self, chain: Sequence[bytes], ids: Any, most_tokens: int) -> Iterator[int]:
        """Yield the lengths at which a prompt has a snapshot, the longest first."""
        at_once = MAX_KEYS_PER_CAPSULE - 1
        for end in range(most_tokens, 0, -at_once):
            tried = range(end, max(end - at_once, 0), -1)
            found = self._link.check([self.key(chain, ids, tokens) for tokens in tried])
            yield from (tried[at] for at in np.flatnonzero(found))

    def store(self, key: bytes, tensors: Tensors, generation: int) -> dict[bytes, int]:
        """Store a snapshot. Return the length of each block by its key, or nothing if one fails."""
        on_host = {name: tensor.cpu().contiguous() for name, tensor in tensors.items()}
        data = safetensors.torch.save(on_host)
        whole = np.frombuffer(len(data).to_bytes(_LENGTH_BYTES, "little") + data, np.uint8)
        if not all(tensor.isfinite().all() for tensor in on_host.values()):
            self._drops.add(-(-len(whole) // self._block_bytes))
            return {}
        calls = list(self._calls(key, whole, 0))
        if not all(self._link.store(*call, generation=generation).all() for call in calls):
            return {}
        return {name: len(block) for call in calls for name, block in zip(*call, strict=True)}

    def retrieve(self, key: bytes) -> Tensors | None:
        """Return a snapshot, or None if one of its blocks is missing."""
        first = np.zeros(self._block_bytes, np.uint8)
        if not self._fetch([key], [first]):
            return None
        whole = np.empty(_LENGTH_BYTES + int(first[:_LENGTH_BYTES].view("<u8")[0]), np.uint8)
        whole[: len(first)] = first[: len(whole)]
        if not all(self._fetch(*call) for call in self._calls(key, whole, 1)):
            return None
        return dict(safetensors.torch.load(whole[_LENGTH_BYTES:].tobytes()))

    def _fetch(self, keys: list[bytes], blocks: list[Any]) -> bool:
        return self._link.call(lambda dpu: bool(dpu.retrieve(keys, blocks).ok.all()), False)

    def _calls(self, key: bytes, whole: Any, first: int) -> Iterator[tuple[list[bytes], list[Any]]]:
        """Yield the keys and the blocks of each call, from block ``first`` on."""
        size = self._block_bytes
        count = -(-len(whole) // size)
        for start in range(first, count, self._at_once):
            numbers = range(start, min(start + self._at_once, count))
            keys = [adopted_key(key, b"%d" % n) if n else key for n in numbers]
            yield keys, [whole[n * size : (n + 1) * size] for n in numbers]
