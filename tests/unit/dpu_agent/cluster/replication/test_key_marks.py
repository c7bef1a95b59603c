"""The marks of a drain agree with a dictionary, and take ten bytes for a key."""

import numpy as np
import pytest

from dpu_agent.cluster.replication.key_marks import KeyMarks


@pytest.mark.slow
@pytest.mark.parametrize("expected", [0, 13, 3000])
def test_marks_agree_with_a_dictionary_however_many_keys_were_expected(expected):
    rng, marks = np.random.default_rng(1), KeyMarks(expected)
    keys, model = np.zeros((3000, 32), np.uint8), np.zeros(3000, np.uint8)
    keys[:, :2] = np.arange(3000, dtype="<u2").view(np.uint8).reshape(-1, 2)
    for _ in range(40):
        rows, mark = rng.integers(len(keys), size=rng.integers(500)), 1 << int(rng.integers(5))
        assert (marks.add(keys[rows], mark) == model[rows]).all()
        model[rows] |= mark
    assert (marks.of(keys) == model).all()


@pytest.mark.slow
def test_the_expected_keys_take_ten_bytes_each():
    keys = np.random.default_rng(1).integers(256, size=(100, 1000, 32), dtype=np.uint8)
    marks = KeyMarks(100_000)
    assert not any(marks.add(some, 1).any() for some in keys)
    assert all(marks.of(some).all() for some in keys)
    assert marks.nbytes <= 10 * 100_000
