"""Fingerprints of keys, and the members that keep a fingerprint's directory entries: its homes."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from hashlib import blake2b

import numpy as np

from kvlane.capsule import KeyArray
from kvlane.cluster._placement_kernels import FACTORS, choose_homes
from kvlane.cluster._placement_kernels import Words as Words
from kvlane.cluster.limits import FINGERPRINT_BITS, RECORD_BYTES
from kvlane.cluster.roster import Rumor
from kvlane.errors import ProtocolError
from kvlane.limits import KEY_BYTES


def fingerprints_of(keys: KeyArray) -> Words:
    """47 bits that depend on all bytes of a key; keys need not be hashes."""
    words = np.ascontiguousarray(keys).view("<u8")
    mixed = (words ^ words >> 32) * FACTORS
    mixed = (mixed ^ mixed >> 29) @ FACTORS
    fingerprints: Words = (mixed >> 64 - FINGERPRINT_BITS).view(np.int64)
    return fingerprints


def pack(records: Words) -> bytes:
    """Numbers of 48 bits as they travel."""
    return records.astype("<i8").view(np.uint8).reshape(-1, 8)[:, :RECORD_BYTES].tobytes()


def unpack(packed: bytes) -> Words:
    """The numbers that ``pack`` wrote."""
    rows = rows_of(packed, RECORD_BYTES)
    wide = np.zeros((len(rows), 8), np.uint8)
    wide[:, :RECORD_BYTES] = rows
    return wide.view("<i8").ravel()


def rows_of(packed: bytes, row_bytes: int = KEY_BYTES) -> KeyArray:
    """The keys, or other rows, of a message."""
    if len(packed) % row_bytes:
        raise ProtocolError(f"{len(packed)} bytes are no rows of {row_bytes}; check the sender")
    return np.frombuffer(packed, np.uint8).reshape(-1, row_bytes)


@functools.lru_cache(maxsize=4096)
def _seed_of(address: str) -> int:
    return int.from_bytes(blake2b(address.encode(), digest_size=8).digest(), "little") >> 1


class KeyPlacement:
    """Keys over members, by capacity. A member that restarts at its address keeps its keys."""

    def __init__(self, members: Sequence[Rumor], replicas: int) -> None:
        self.members = sorted(members, key=lambda member: member.address)
        self.replicas = min(replicas, len(members))
        self._seeds = np.array([_seed_of(each.address) for each in self.members], np.int64)
        weights = [each.member.capacity_bytes for each in self.members]
        if not all(weights):  # a member of an earlier release places by blocks, so all must
            weights = [max(each.member.capacity_blocks, 1) for each in self.members]
        self._lightness = 1 / np.array(weights)

    def homes(self, fingerprints: Words) -> Words:
        """Positions in ``members``: one row of ``replicas`` for each fingerprint, best first."""
        homes = np.empty((len(fingerprints), self.replicas), np.int64)
        if homes.size:
            choose_homes(fingerprints, self._seeds, self._lightness, homes)
        return homes
