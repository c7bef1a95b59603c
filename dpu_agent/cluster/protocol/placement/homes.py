"""Fingerprints of keys, and the members that keep a fingerprint's directory entries: its homes."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from hashlib import blake2b

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.limits import (
    FINGERPRINT_BITS,
    PARTITION_SHIFT,
    PARTITIONS,
    RECORD_BYTES,
)
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.protocol.placement._placement_kernels import FACTORS, choose_homes
from dpu_agent.cluster.protocol.placement._placement_kernels import Words as Words
from kvlane.capsule import KeyArray
from kvlane.errors import ProtocolError
from kvlane.limits import KEY_BYTES

_RANKED = 32
"""After a cluster has doubled, one key in 2^32 has no former home among so many."""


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
        self.boots = np.array([each.boot for each in self.members], np.uint64)
        self.seeds = np.array([_seed_of(each.address) for each in self.members], np.int64)
        self.lightness = 1 / np.array([each.member.capacity_bytes for each in self.members])

    def homes(self, fingerprints: Words) -> Words:
        """Positions in ``members``: one row of ``replicas`` for each fingerprint, best first."""
        homes = np.empty((len(fingerprints), self.replicas), np.int64)
        if homes.size:
            choose_homes(fingerprints, self.seeds, self.lightness, homes)
        return homes


class PartitionPlacement(KeyPlacement):
    """The directory's placement, in which all keys of a partition have the same homes."""

    def homes(self, fingerprints: Words) -> Words:
        """Positions in ``members``: the homes of each fingerprint's partition."""
        if not self.replicas:
            return super().homes(fingerprints)
        partitions = fingerprints >> PARTITION_SHIFT
        if len(new := np.sort(partitions[self._table[partitions, 0] == 0])):
            new = new[np.diff(new, prepend=-1) != 0]  # np.unique takes ten times as long
            self._table[new] = super().homes(new) + 1
        homes: Words = self._table[partitions].astype(np.int64) - 1
        return homes

    def covers(self, other: PartitionPlacement) -> bool:
        """Return whether a member of both placements has here all the keys that it has there."""
        if self.replicas == len(self.members):
            return True
        return self.replicas >= other.replicas and self._rivals() <= other._rivals()

    @functools.cached_property
    def _table(self) -> NDArray[np.uint16]:
        """Each partition's homes plus 1. A row is drawn when it is first needed."""
        return np.zeros((PARTITIONS, self.replicas), np.uint16)

    def _rivals(self) -> set[tuple[int, float]]:
        return set(zip(self.seeds.tolist(), self.lightness.tolist(), strict=True))


class FormerHomes:
    """The members that may have been a key's homes before others came or began to drain.

    The first home among the members of some earlier time has only younger members ahead of it.
    So a newcomer finds it too, without knowing the cluster's past.
    """

    def __init__(self, present: Sequence[Rumor], replicas: int) -> None:
        self._present, self._replicas = present, replicas

    def of(self, fingerprints: Words) -> list[list[int]]:
        """Return the boot numbers for each fingerprint."""
        ranking = self._ranking
        ranked = ranking.homes(fingerprints)
        started = np.array([each.member.started_ms for each in ranking.members])[ranked]
        drains = np.array([each.member.draining for each in ranking.members])[ranked]
        oldest = np.minimum.accumulate(np.where(drains, np.inf, started), axis=1)
        is_chosen = np.ones(ranked.shape, np.bool_)
        # The next ones are taken too, because members hear of starts in different orders.
        first = 2 * self._replicas
        is_chosen[:, first:] = started[:, first:] < oldest[:, first - 1 : -1]
        rows = zip(ranking.boots[ranked], is_chosen, strict=True)
        return [boots[chosen].tolist() for boots, chosen in rows]

    @functools.cached_property
    def _ranking(self) -> PartitionPlacement:
        return PartitionPlacement(self._present, _RANKED)
