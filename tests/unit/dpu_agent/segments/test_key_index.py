"""The index of fingerprints agrees with a dictionary."""

import random

import numpy as np
import pytest

from dpu_agent.segments._key_index_kernels import FINGERPRINT
from dpu_agent.segments.key_index import KeyIndex
from dpu_agent.segments.locations import NOWHERE, incarnation_of, location_of
from tests.support.storage.segment_blocks import key_of


def get(index, keys):
    return index.get(np.array(keys, "V32")).tolist()


def put(index, keys, locations):
    return index.put(np.array(keys, "V32"), np.array(locations, np.int64)).tolist()


def loaded(index, pairs):
    keys = np.array([key for key, _ in pairs], "V32")
    locations = np.array([location for _, location in pairs], np.int64)
    return index.load(index.fingerprints_of(keys), locations, lambda location: location)


def answers_for(location, in_use):
    return (location,) if incarnation_of(location) in in_use else (location, NOWHERE)


@pytest.mark.parametrize("shard_bits", [1, 4, 10])
def test_the_index_agrees_with_a_dictionary_while_segments_come_and_go(shard_bits):
    rng, in_use = random.Random(shard_bits), {1}
    index = KeyIndex(bytes(16), in_use, shard_bits, least_rows=16)
    model = {key_of(number): location_of(1, number) for number in range(500)}
    assert loaded(index, model.items()) == []
    for incarnation in range(2, 40):
        in_use.add(incarnation)
        in_use.discard(incarnation - 5)
        keys = [key_of(rng.randrange(3000) << rng.choice([0, 128])) for _ in range(200)]
        locations = [location_of(incarnation, ordinal) for ordinal in range(200)]
        for key, location, former in zip(keys, locations, put(index, keys, locations), strict=True):
            assert former in answers_for(model.get(key, NOWHERE), in_use)
            model[key] = location
        keys = rng.sample(list(model), 200)
        for key, found in zip(keys, get(index, keys), strict=True):
            assert found in answers_for(model[key], in_use)
    assert get(index, [b"\xff" * 32]) == [NOWHERE]


def test_entries_of_freed_segments_leave_the_index():
    in_use = set()
    index = KeyIndex(bytes(16), in_use, 1, least_rows=16)
    for number in range(5000):
        in_use.clear()
        in_use.add(number // 100 + 1)
        put(index, [key_of(number)], [location_of(number // 100 + 1, 0)])
    assert np.count_nonzero(get(index, [*map(key_of, range(5000))])) < 150


def test_loading_keeps_the_highest_record_of_each_key_and_names_the_others():
    index = KeyIndex(bytes(16), {0})
    pairs = [(key_of(1), 5), (key_of(2), 6), (key_of(1), 9), (key_of(1), 7), (key_of(3), 8)]
    assert sorted(loaded(index, pairs)) == [5, 7]
    assert get(index, [*map(key_of, (1, 2, 3))]) == [9, 6, 8]


@pytest.mark.parametrize("field", FINGERPRINT.names)
def test_fingerprints_that_differ_in_one_word_stay_apart(monkeypatch, field):
    def fingerprints_of(_, keys):
        fingerprints = np.full(3 * len(keys), 0xFFFFFFFF, np.uint32).view(FINGERPRINT)
        fingerprints[field] -= keys.view(np.uint32)[::8]
        return fingerprints

    monkeypatch.setattr(KeyIndex, "fingerprints_of", fingerprints_of)
    index, keys = KeyIndex(bytes(16), {0}), [key_of(number * 37 % 200) for number in range(200)]
    assert put(index, keys[1:], range(1, 200)) == [NOWHERE] * 199
    assert get(index, keys) == list(range(200))
