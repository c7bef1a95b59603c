"""Held: table and placement agree with their plain twins."""

from __future__ import annotations

import math
from random import Random

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from dpu_agent.cluster.protocol.directory._table_kernels import REMOVAL
from dpu_agent.cluster.protocol.directory.table import END, EntryTable
from dpu_agent.cluster.protocol.membership.roster import Rumor, rumor_of
from dpu_agent.cluster.protocol.placement._placement_kernels import _uniform, fingerprint_of
from dpu_agent.cluster.protocol.placement.homes import (
    KeyPlacement,
    _seed_of,
    fingerprints_of,
    pack,
    unpack,
)
from kvlane.cluster.v1.gossip_pb2 import Member

SOME = [*range(12), REMOVAL - 1]
RECORDS = st.lists(st.sampled_from([*SOME, *(each | REMOVAL for each in SOME)]), max_size=30)
COSTS = np.array([0, 9, 5, -1, 7])


@pytest.mark.slow
@given(st.integers(), st.lists(st.tuples(st.integers(1, 4), st.none() | RECORDS), max_size=20))
def test_the_table_is_a_set(seed: int, steps: list[tuple[int, list[int] | None]]) -> None:
    table, plain = EntryTable(Random(seed)), set()
    for number, records in steps:
        if records is None:
            table.drop([number])
            plain = {entry for entry in plain if entry[1] != number}
            continue
        changed = table.apply(unpack(pack(np.array(records, np.int64))), number)
        for record, has_changed in zip(records, changed, strict=True):
            size = len(plain)
            (plain.discard if record & REMOVAL else plain.add)((record & ~REMOVAL, number))
            assert has_changed == (len(plain) != size)
    cheapest = [[*(n for n in (2, 4, 1) if (each, n) in plain), 0, 0][:2] for each in SOME]
    assert table.find(np.array(SOME), COSTS, 2).tolist() == cheapest
    assert len(table) == len(plain)


@pytest.mark.parametrize("bits", [47, 20], ids=["spread", "crowded"])
def test_shards_split_and_shrink_with_their_entries(bits: int, monkeypatch) -> None:
    monkeypatch.setattr("dpu_agent.cluster.protocol.directory.table._SPLIT_ENTRIES", 128)
    table, rng = EntryTable(Random(0)), np.random.default_rng(0)
    all_of = rng.permutation(np.unique(rng.integers(1 << bits, size=3000)))
    ones, twos = all_of[:2000], all_of[1000:]
    assert table.apply(ones, 1).all()
    assert table.apply(twos, 2).all()
    assert table.nbytes <= 17 * len(table)

    walked, start = [], 0
    while start < END:
        walked.append(np.sort(table.in_shard(start)))
        start = table.shard_end(start)
    assert max(map(len, walked)) <= 200
    assert np.concatenate(walked).tolist() == sorted([*ones, *twos])

    starts = [0]
    while starts[-1] < END:
        starts.append(table.drop([1], starts[-1], 1000))
        assert (table.find(twos, COSTS, 1) == 2).all()
    assert len(starts) > 4
    assert (len(table), len(table.fingerprints(1))) == (len(twos), 0)

    assert table.apply(twos | REMOVAL, 2).all()
    assert table.nbytes == EntryTable(Random(0)).nbytes


def test_one_fingerprint_may_have_more_holders_than_a_shard_has_room(monkeypatch) -> None:
    monkeypatch.setattr("dpu_agent.cluster.protocol.directory.table._SPLIT_ENTRIES", 16)
    table, fingerprint = EntryTable(Random(0)), np.array([7])
    for number in range(1, 200):
        table.apply(fingerprint, number)
    assert table.find(fingerprint, np.arange(200), 3).tolist() == [[1, 2, 3]]


def members_of(weights: list[int]) -> list[Rumor]:
    return [rumor_of(Member(address=f"{n:02}:1", capacity_bytes=w)) for n, w in enumerate(weights)]


@given(st.lists(st.integers(1, 1000), max_size=20), st.integers(0, REMOVAL - 1), st.integers(1, 4))
def test_the_earliest_members_are_the_homes(weights: list[int], key: int, replicas: int) -> None:
    members = members_of(weights)
    drawn = [_uniform(key, _seed_of(member.address)) for member in members]
    order = sorted(range(len(members)), key=lambda n: -math.log1p(-drawn[n]) / weights[n])
    assert KeyPlacement(members[::-1], replicas).homes(np.array([key])).tolist() == [
        order[:replicas]
    ]


def test_keys_that_only_count_are_spread_by_capacity() -> None:
    keys = np.zeros((32, 255, 32), np.uint8)
    for byte in range(32):
        keys[byte, :, byte] = range(1, 256)
    fingerprints = fingerprints_of(keys.reshape(-1, 32))
    assert len(set(fingerprints)) == len(fingerprints)
    homes = KeyPlacement(members_of([1, 2, 5]), 1).homes(fingerprints)
    assert np.allclose(np.bincount(homes.ravel()) / len(homes), [1 / 8, 2 / 8, 5 / 8], atol=0.02)


@given(st.binary(min_size=32, max_size=32))
def test_kernels_compute_the_same_fingerprint(key: bytes) -> None:
    (expected,) = fingerprints_of(np.frombuffer(key, np.uint8).reshape(1, 32))
    assert fingerprint_of(np.frombuffer(key, np.int64).copy()) == expected
