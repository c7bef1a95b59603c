"""The benchmark of a trace's requests: equal hit rates, and no wrong byte goes unnoticed."""

from itertools import takewhile

import pytest

from kvlane.errors import ConfigError
from kvlane.kernels.jit import JIT_ENABLED
from tests.studies.data_path import trace
from tests.studies.peers.children.workloads import serve

CHAINS = [[1, 2, 3], [1, 2, 4], [5], [1, 2, 4]]


class Dictionary(dict):
    def match(self, keys):
        return len(list(takewhile(self.__contains__, keys)))

    def retrieve(self, keys, into):
        for key, buffer in zip(keys, into, strict=True):
            buffer.data[:] = self[key]
        return into

    def store(self, keys, blocks):
        self.update(zip(keys, map(bytes, blocks), strict=True))


def test_hits_are_the_blocks_of_stored_prefixes():
    store = Dictionary()
    assert [serve([store], CHAINS, salt, 256)[1] for salt in (0, 1, 1)] == [5, 5, 10]


@pytest.mark.parametrize("at", [0, 32, 100, 255])
def test_a_wrong_byte_ends_the_benchmark(at):
    serve([store := Dictionary()], CHAINS, 0, 256)
    block = bytearray(store[key := next(iter(store))])
    block[at] ^= 1
    store[key] = bytes(block)
    with pytest.raises(RuntimeError, match="wrong bytes"):
        serve([store], CHAINS, 0, 256)


def test_a_retrieve_that_moves_nothing_ends_the_benchmark():
    store = Dictionary()
    store.retrieve = lambda _keys, into: into
    with pytest.raises(RuntimeError, match="wrong bytes"):
        serve([store], CHAINS, 0, 256)


@pytest.mark.slow
@pytest.mark.skipif(not JIT_ENABLED, reason="plain Python would take minutes")
def test_each_link_and_the_cluster_have_a_row_with_a_target(monkeypatch):
    monkeypatch.setattr(trace, "_CALLS", 3)
    monkeypatch.setattr(trace, "start", lambda *_: None)
    report = trace.run(1, print, requests=12, sizes_bytes=[16 << 10])
    assert [row.target for row in report.results] == [1.5, 1.5, 1.2, *[2.5] * 4]
    assert all(row.value > 0 for row in report.results)


def test_a_trace_that_five_stores_cannot_hold_is_refused():
    with pytest.raises(ConfigError, match="different blocks"):
        trace.run(1, print, requests=5000)
