"""The keys of the blocks that hold an NVMe key's value. Stored blocks depend on this rule.

A block's key is E, E0 XOR T, E1 XOR M. E is the padded NVMe key under AES, which spreads it and
which List can undo; nothing is secret. T is the tenant's digest. M marks the namespace, the
key's length and the place, so that these never meet a rewritten key.
"""

from __future__ import annotations

import struct
from collections.abc import Callable
from functools import cached_property
from hashlib import blake2b

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.deletions.value_marks import PLACE_COUNT, ValueMarks
from dpu_agent.config.nvmeof import MAX_NVME_KEY_BYTES
from dpu_agent.data.fairness.terms import tenant_digest
from kvlane.capsule import KeyArray

PLACES = FIRST, SECOND, EMPTY = range(PLACE_COUNT)
"""A key's values take the first two places in turn; a block in the third stands for no bytes."""
_HALVES, _BLOCK_KEY = struct.Struct("<2q"), struct.Struct("<4q")
_NAME = np.dtype(f"S{MAX_NVME_KEY_BYTES + 1}")
Names = NDArray[np.bytes_]
"""NVMe keys as ``name_of`` gives them, which sort in the order of a List."""
NO_NAMES: Names = np.zeros(0, _NAME)


def name_of(key: bytes) -> bytes:
    """Return a key with its padding and its length."""
    return key.ljust(MAX_NVME_KEY_BYTES, b"\0") + bytes([len(key)])


class KeyMap:
    """One namespace's keys."""

    def __init__(self, namespace: str) -> None:
        self.namespace = namespace
        self.tenant = tenant_digest(namespace.partition("/")[0])[0]
        self._ciphers, self._marks, self._secrets = {}, {}, {}
        for length in range(1, MAX_NVME_KEY_BYTES + 1):
            seed = blake2b(bytes([length]) + namespace.encode(), person=b"kvlane nvme key").digest()
            self._secrets[length] = seed[:16]
            self._ciphers[length] = Cipher(algorithms.AES(seed[:16]), modes.ECB())
            self._marks[length] = struct.unpack_from(f"<{len(PLACES)}q", seed, 16)
        self._lengths = {mark: length for length, marks in self._marks.items() for mark in marks}
        self._spread = {length: each.encryptor().update for length, each in self._ciphers.items()}

    @cached_property
    def marks(self) -> ValueMarks:
        """The marks by which this namespace's blocks are recognised."""
        return ValueMarks(np.array(list(self._marks.values()), "<i8").tobytes())

    def recipe_of(self, length: int) -> tuple[bytes, tuple[int, ...]]:
        """Return the AES key and the marks for NVMe keys of a length."""
        return self._secrets[length], self._marks[length]

    def places_of(self, key: bytes) -> list[bytes]:
        """Return the block's key for each place; only one thread may call."""
        low, high = _HALVES.unpack(self._spread[len(key)](key.ljust(MAX_NVME_KEY_BYTES, b"\0")))
        marked = low ^ self.tenant
        return [_BLOCK_KEY.pack(low, high, marked, high ^ mark) for mark in self._marks[len(key)]]

    def names_in(self, blocks: KeyArray) -> Names:
        """Return the names of the NVMe keys whose values are among these blocks."""
        words = blocks.view(np.int64)
        words, found = words[words[:, 0] ^ words[:, 2] == self.tenant], [NO_NAMES]
        marks = words[:, 1] ^ words[:, 3]
        for mark in self._lengths.keys() & np.unique(marks).tolist():
            length, spread = self._lengths[mark], words[marks == mark, :2]
            plain = self._ciphers[length].decryptor().update(spread.tobytes())
            rows = np.full((len(spread), _NAME.itemsize), length, np.uint8)
            rows[:, :-1] = np.frombuffer(plain, np.uint8).reshape(-1, MAX_NVME_KEY_BYTES)
            found.append(rows.view(_NAME).ravel())
        return np.concatenate(found)

    def blocks_of(self, names: Names) -> KeyArray:
        """Return the keys of all places, for one name after the other."""
        rows = np.ascontiguousarray(names).view(np.uint8).reshape(-1, _NAME.itemsize)
        words = np.empty((len(rows), len(PLACES), 4), np.int64)
        for length in np.unique(rows[:, -1]).tolist():
            has_length = rows[:, -1] == length
            spread = self._ciphers[length].encryptor().update(rows[has_length, :-1].tobytes())
            words[has_length, :, :2] = np.frombuffer(spread, np.int64).reshape(-1, 1, 2)
            words[has_length, :, 3] = words[has_length, :, 1] ^ self._marks[length]
        words[:, :, 2] = words[:, :, 0] ^ self.tenant
        return words.reshape(-1, 4).view(np.uint8)

    def are_superseded(
        self, blocks: KeyArray, are_present: Callable[[KeyArray], NDArray[np.bool_]]
    ) -> NDArray[np.bool_]:
        """For each block, whether it is of an NVMe key that has a block in another place."""
        return self.marks.are_superseded(blocks, are_present)
