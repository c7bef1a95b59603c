"""The index of fingerprints agrees with a dictionary."""

import random

import numpy as np
import pytest

from dpu_agent.segments.key_index import KeyIndex
from dpu_agent.segments.locations import NOWHERE, incarnation_of, location_of
from tests.support.segment_blocks import key_of


def loaded(index, pairs):
    keys = np.array([key for key, _ in pairs], "V32")
    locations = np.array([location for _, location in pairs], np.int64)
    return index.load(index.fingerprints_of(keys), locations, lambda location: location)


@pytest.mark.parametrize("shard_bits", [1, 4, 10])
def test_the_index_agrees_with_a_dictionary_while_segments_come_and_go(shard_bits):
    rng, in_use = random.Random(shard_bits), {1}
    index = KeyIndex(bytes(16), in_use, shard_bits)
    model = {key_of(number): location_of(1, number) for number in range(500)}
    assert loaded(index, model.items()) == []
    for incarnation in range(2, 40):
        in_use.add(incarnation)
        in_use.discard(incarnation - 5)
        for ordinal in range(200):
            key = key_of(rng.randrange(3000) << rng.choice([0, 128]))
            model[key] = location_of(incarnation, ordinal)
            index.put(key, model[key])
        for key, location in rng.sample(list(model.items()), 200):
            is_freed = incarnation_of(location) not in in_use
            assert index.get(key) in ((location, NOWHERE) if is_freed else (location,))
    assert index.get(b"\xff" * 32) == NOWHERE


def test_entries_of_freed_segments_leave_the_index():
    in_use = set()
    index = KeyIndex(bytes(16), in_use, 1)
    for number in range(5000):
        in_use.clear()
        in_use.add(number // 100 + 1)
        index.put(key_of(number), location_of(number // 100 + 1, 0))
    assert sum(index.get(key_of(number)) != NOWHERE for number in range(5000)) < 150


def test_loading_keeps_the_highest_record_of_each_key_and_names_the_others():
    index = KeyIndex(bytes(16), {0})
    pairs = [(key_of(1), 5), (key_of(2), 6), (key_of(1), 9), (key_of(1), 7), (key_of(3), 8)]
    assert sorted(loaded(index, pairs)) == [5, 7]
    assert [index.get(key_of(number)) for number in (1, 2, 3)] == [9, 6, 8]


def test_fingerprints_with_equal_high_bits_stay_apart(monkeypatch):
    monkeypatch.setattr(KeyIndex, "_fingerprint_of", lambda _, key: int.from_bytes(key, "little"))
    index = KeyIndex(bytes(16), {0})
    for number in range(1, 100):
        index.put(key_of(number * 37 % 100), number)
    assert [index.get(key_of(number * 37 % 100)) for number in range(100)] == list(range(100))
