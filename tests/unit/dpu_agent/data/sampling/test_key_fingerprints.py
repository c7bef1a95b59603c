"""Fingerprints tell keys apart, and spread them over the ranks."""

import numpy as np
import pytest

from dpu_agent.data.sampling.key_ring import fingerprints_of
from dpu_agent.data.sampling.rings import RANKS
from tests.support.blocks import random_keys


def counters(first_byte, order):
    keys = np.zeros((4096, 32), np.uint8)
    keys[:, first_byte : first_byte + 4] = np.arange(4096, dtype=f"{order}u4")[:, None].view("u1")
    return keys


def isolated():
    keys = random_keys(4096)
    keys[:, 16:] = keys[:, :16] ^ random_keys(1)[0, :16]
    return keys


@pytest.mark.parametrize(
    "keys", [random_keys(4096), isolated(), counters(0, "<"), counters(28, ">")], ids=range(4)
)
def test_a_sixteenth_of_the_ranks_has_a_sixteenth_of_the_keys(keys):
    assert np.mean(fingerprints_of(keys) % RANKS < RANKS // 16) == pytest.approx(1 / 16, rel=0.25)


@pytest.mark.parametrize("first_byte", range(0, 32, 4))
def test_keys_that_differ_in_any_word_have_different_fingerprints(first_byte):
    found = fingerprints_of(counters(first_byte, "<"))
    assert len(set(found)) == len(found)
    assert (found >= 0).all()
