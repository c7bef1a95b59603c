"""Finds the newest record of a key without keeping the key, which the tier's index has.

A key stands as its *fingerprint*: 96 bits of its CBC-MAC under a secret of this run. Among 2^27
records, a new key meets another's fingerprint with a chance of 2^-69, whatever keys hosts choose.
"""

from __future__ import annotations

from collections.abc import Callable, Container
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from numpy.typing import NDArray

from dpu_agent.segments.locations import NOWHERE, incarnation_of

SECRET_BYTES = _HALF_BYTES = 16
FINGERPRINT = np.dtype([("low", "<u4"), ("high", "<u8")])
_LOW_BITS, _HIGH_BITS = 32, 64
_LEAST_RECENT, _RECENT_PART = 16, 64
"""A shard is merged once it has so many recent keys, and one for so many sorted ones."""


@dataclass(slots=True)
class _Shard:
    """Arrays in the order of ``high``, and the newer entries by their whole fingerprint."""

    high: NDArray[np.uint64]
    low: NDArray[np.uint32]
    locations: NDArray[np.int64]
    recent: dict[int, int] = field(default_factory=dict)

    def row_of(self, fingerprint: int) -> int:
        """Return the fingerprint's place in the arrays, or -1."""
        high, low = divmod(fingerprint, 1 << _LOW_BITS)
        row = int(self.high.searchsorted(np.uint64(high)))
        while row < len(self.high) and self.high.item(row) == high:
            if self.low.item(row) == low:
                return row
            row += 1
        return -1

    def merge(self, in_use: Container[int]) -> None:
        """Sort the recent entries in, and drop those of freed segments."""
        fingerprints = sorted(self.recent)
        high = np.array([each >> _LOW_BITS for each in fingerprints], np.uint64)
        low = np.array([each % (1 << _LOW_BITS) for each in fingerprints], np.uint32)
        rows = self.high.searchsorted(high)
        locations = np.insert(self.locations, rows, [self.recent[each] for each in fingerprints])
        incarnations = incarnation_of(locations).tolist()
        is_kept = np.fromiter(map(in_use.__contains__, incarnations), np.bool_)
        self.high = np.insert(self.high, rows, high)[is_kept]
        self.low = np.insert(self.low, rows, low)[is_kept]
        self.locations = locations[is_kept]
        self.recent = {}


class KeyIndex:
    """An entry outlasts its record until the segment is freed, so callers ask the record's life.

    No call works on more than one shard. One thread uses it at a time.
    """

    def __init__(self, secret: bytes, in_use: Container[int], shard_bits: int = 10) -> None:
        """``in_use`` has the incarnations of the segments in use."""
        self._encrypt = Cipher(algorithms.AES(secret), modes.ECB()).encryptor().update
        self._in_use, self._shard_bits = in_use, shard_bits
        self._shards: dict[int, _Shard] = {}

    def get(self, key: bytes) -> int:
        """Return the location that a key was given last, or ``NOWHERE``."""
        fingerprint = self._fingerprint_of(key)
        if (shard := self._shards.get(self._shard_of(fingerprint))) is None:
            return NOWHERE
        row = shard.row_of(fingerprint)
        return shard.locations.item(row) if row >= 0 else shard.recent.get(fingerprint, NOWHERE)

    def put(self, key: bytes, location: int) -> int:
        """Give a key its location, and return its former one as ``get`` would."""
        number = self._shard_of(fingerprint := self._fingerprint_of(key))
        if (shard := self._shards.get(number)) is None:
            empty = np.zeros(0, np.uint64), np.zeros(0, np.uint32), np.zeros(0, np.int64)
            shard = self._shards[number] = _Shard(*empty)
        if (row := shard.row_of(fingerprint)) >= 0:
            former: int = shard.locations.item(row)
            shard.locations[row] = location
            return former
        former = shard.recent.get(fingerprint, NOWHERE)
        shard.recent[fingerprint] = location
        if len(shard.recent) >= max(_LEAST_RECENT, len(shard.high) // _RECENT_PART):
            shard.merge(self._in_use)
        return former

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
        order = fingerprints["high"].argsort()
        high = fingerprints["high"][order]
        # Keys with several records are rare, so only those with equal high bits are compared.
        alike = (high[1:] == high[:-1]).nonzero()[0]
        rivals: dict[tuple[int, int], list[int]] = {}
        for row in np.union1d(order[alike], order[alike + 1]).tolist():
            rivals.setdefault(fingerprints[row].item(), []).append(row)
        losers = [
            row
            for rows in rivals.values()
            for row in sorted(rows, key=lambda row: rank(locations.item(row)))[:-1]
        ]
        if losers:
            is_kept = ~np.isin(order, losers)
            order, high = order[is_kept], high[is_kept]
        numbers = np.arange(1 << self._shard_bits, dtype=np.uint64)
        starts = high.searchsorted(numbers << np.uint64(_HIGH_BITS - self._shard_bits)).tolist()
        for number, part in enumerate(map(slice, starts, [*starts[1:], len(high)])):
            if len(rows := order[part]):
                low = fingerprints["low"][rows]
                self._shards[number] = _Shard(high[part].copy(), low, locations[rows])
        return [locations.item(row) for row in losers]

    def _fingerprint_of(self, key: bytes) -> int:
        first = int.from_bytes(self._encrypt(key[:_HALF_BYTES]), "little")
        chained = first ^ int.from_bytes(key[_HALF_BYTES:], "little")
        code = self._encrypt(chained.to_bytes(_HALF_BYTES, "little"))
        return int.from_bytes(code[: FINGERPRINT.itemsize], "little")

    def _shard_of(self, fingerprint: int) -> int:
        return fingerprint >> (_LOW_BITS + _HIGH_BITS - self._shard_bits)
