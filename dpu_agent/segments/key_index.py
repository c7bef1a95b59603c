"""Finds the newest record of a key without keeping the key, which the tier's index has.

A key stands as its *fingerprint*: 96 bits of its CBC-MAC under a secret of this run. Among 2^27
records, a new key meets another's fingerprint with a chance of 2^-69, whatever keys hosts choose.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import Any

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from numpy.typing import NDArray

from dpu_agent.segments._key_index_kernels import (
    FINGERPRINT,
    INDEX_ROW,
    SHARD,
    WORD_BITS,
    Shard,
    find_locations,
    swap_locations,
)
from dpu_agent.segments.locations import NOWHERE, incarnation_of
from kvlane.kernels.native.records import Address

SECRET_BYTES = _HALF_BYTES = 16
_NEW_LOAD, _FULL_LOAD = 0.8, 0.92
"""The used share of a shard's rows when it is made, and when it is made anew."""
_FEW_KEYS = 4096
"""A shard with fewer keys gets rows for as many again, so that it is seldom made anew."""
_SHARD_BYTES = 128 << 20
_MOST_SHARD_BITS = 10


def shard_bits_for(capacity_bytes: int) -> int:
    """Choose the shards of a log. A large one is slow to renew, and a tiny one needs it often."""
    return min((capacity_bytes // _SHARD_BYTES).bit_length(), _MOST_SHARD_BITS)


class KeyIndex:
    """An entry outlasts its record until the segment is freed, so callers ask the record's life.

    No call works on more than one shard. One thread uses it at a time.
    """

    def __init__(
        self,
        secret: bytes,
        in_use: Collection[int],
        shard_bits: int = _MOST_SHARD_BITS,
        least_rows: int = 128,
    ) -> None:
        """``in_use`` has the incarnations of the segments in use."""
        self._encrypt = Cipher(algorithms.AES(secret), modes.ECB()).encryptor().update
        self._in_use, self._shard_bits, self._least_rows = in_use, shard_bits, least_rows
        first_rows = np.zeros((1 << shard_bits, least_rows), INDEX_ROW)
        self._rows = list(first_rows)
        self._shards = np.zeros(len(first_rows), SHARD)
        self._shards["rows"] = first_rows.strides[0] * np.arange(len(first_rows))
        self._shards["rows"] += first_rows.ctypes.data
        self._shards["row_count"], self._shards["room"] = least_rows, int(least_rows * _FULL_LOAD)
        self._address: Address[Shard] = Address(self._shards.ctypes.data)

    def get(self, keys: Any) -> NDArray[np.int64]:
        """Return the location that each of an array of keys was given last, or ``NOWHERE``."""
        fingerprints, found = self.fingerprints_of(keys), np.empty(len(keys), np.int64)
        find_locations(self._address, self._shard_bits, fingerprints.ctypes.data, found)
        return found

    def put(self, keys: Any, locations: NDArray[np.int64]) -> NDArray[np.int64]:
        """Give keys their locations in turn, and return their former ones as ``get`` would."""
        return self._swap(self.fingerprints_of(keys), locations)

    def fingerprints_of(self, keys: Any) -> Any:
        """Return the array of ``FINGERPRINT`` for an array of keys."""
        halves = np.ascontiguousarray(keys).view(np.uint64).reshape(-1, 2, 2)
        first = np.frombuffer(self._encrypt(halves[:, 0].tobytes()), np.uint64).reshape(-1, 2)
        codes = np.frombuffer(self._encrypt((first ^ halves[:, 1]).tobytes()), np.uint8)
        used = codes.reshape(-1, _HALF_BYTES)[:, : FINGERPRINT.itemsize]
        return np.frombuffer(used.tobytes(), FINGERPRINT)

    def load(
        self, fingerprints: Any, locations: NDArray[np.int64], rank: Callable[[int], Any]
    ) -> list[int]:
        """Fill an empty index. Of a key's locations the highest by ``rank`` wins; return others."""
        counts = np.zeros(len(self._rows), np.int64)
        np.add.at(counts, self._shard_of(fingerprints["high"]), 1)
        for number in (counts > self._shards["room"]).nonzero()[0].tolist():
            self._empty(number, counts.item(number))
        formers = self._swap(fingerprints, locations)
        rivals: dict[bytes, set[int]] = {}
        for row in formers.nonzero()[0].tolist():
            both = formers.item(row), locations.item(row)
            rivals.setdefault(fingerprints[row].tobytes(), set()).update(both)
        ranked = [sorted(each, key=rank) for each in rivals.values()]
        winners = np.array([each[-1] for each in ranked], np.int64)
        self._swap(np.frombuffer(b"".join(rivals), FINGERPRINT), winners)
        return [location for each in ranked for location in each[:-1]]

    def _swap(self, fingerprints: Any, locations: NDArray[np.int64]) -> NDArray[np.int64]:
        swapped, done = locations.astype(np.int64), 0
        arguments = self._address, self._shard_bits, fingerprints.ctypes.data, swapped
        while (done := swap_locations(*arguments, done)) < len(swapped):
            self._renew(self._shard_of(int(fingerprints["high"][done])))
        return swapped

    def _renew(self, number: int) -> None:
        """Give a full shard new rows, and drop the entries of freed segments."""
        rows, in_use = self._rows[number], np.fromiter(self._in_use, np.int64, len(self._in_use))
        is_kept = np.isin(incarnation_of(rows["location"]), in_use) & (rows["location"] != NOWHERE)
        kept = rows.view(np.uint8).reshape(len(rows), -1)[is_kept, : FINGERPRINT.itemsize]
        self._empty(number, len(kept))
        self._swap(np.frombuffer(kept.tobytes(), FINGERPRINT), rows["location"][is_kept])

    def _empty(self, number: int, keys: int) -> None:
        """Give a shard unused rows for so many keys, and some more."""
        count = max(int(keys / _NEW_LOAD), 2 * min(keys, _FEW_KEYS), self._least_rows)
        self._rows[number] = rows = np.zeros(count, INDEX_ROW)
        self._shards[number] = rows.ctypes.data, count, int(count * _FULL_LOAD)

    def _shard_of(self, high: Any) -> Any:
        return high >> (WORD_BITS - self._shard_bits)
