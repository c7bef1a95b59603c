"""NaN and infinity are found wherever a layout has values, and nothing else is."""

from __future__ import annotations

from queue import SimpleQueue

import numpy as np
import pytest

from host_driver.integrations import nonfinite
from host_driver.integrations.mover import in_place
from host_driver.integrations.mover.in_place import InPlaceJob
from host_driver.integrations.mover.threads import Mover
from host_driver.integrations.nonfinite import (
    FloatLayout,
    FloatTest,
    NonfiniteDrops,
    NonfiniteRequests,
    Page,
    float_type,
    page_of,
)
from host_driver.integrations.packed_records import record_page
from host_driver.integrations.vllm.protocol.figures import Figures
from host_driver.integrations.vllm.protocol.plan import BlockRun
from host_driver.integrations.vllm.worker.block_saves import Saver
from host_driver.integrations.vllm.worker.staged_cache import StagedCache
from tests.support.engines.memory_cache import MemoryCache
from tests.support.engines.sending_link import SendingLink

HALVES = FloatLayout([page_of(float_type("float16"), 32)])


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
@pytest.mark.parametrize("count", [1, 3, 4, 37])
def test_the_kernel_agrees_with_numpy_in_each_place(dtype, count):
    limits, rng = np.finfo(dtype), np.random.default_rng(count)
    blocks = rng.choice([limits.max, limits.min, limits.tiny, -0.0], (3, count)).astype(dtype)
    layout = FloatLayout([page_of(float_type(dtype), blocks[0].nbytes)])
    assert layout.count_finite(blocks.view(np.uint8)) == 3
    for place in range(count):
        for value in (np.nan, -np.nan, np.inf, -np.inf):
            spoiled = blocks.copy()
            spoiled[1, place] = value
            assert layout.count_finite(spoiled.view(np.uint8)) == 1
            assert layout.count_finite([row.tobytes() for row in spoiled[::-1]]) == 1


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("float8_e4m3fn", [0x7F, 0xFF]),
        ("float8_e5m2", [*range(0x7C, 0x80), *range(0xFC, 0x100)]),
        ("float8_e4m3fnuz", [0x80]),
    ],
)
def test_each_byte_of_fp8_has_the_verdict_of_its_format(name, expected):
    layout = FloatLayout([page_of(float_type(name), 9)])
    found = [n for n in range(256) if not layout.count_finite([bytes([0x7B, n, 0xFB] * 3)])]
    assert found == expected


def test_padding_may_hold_anything():
    layout = FloatLayout([Page(8), *[record_page(528, 1056, is_fnuz=False)] * 2, Page(8)])
    blocks = np.full((1, layout.nbytes), 0xFF, np.uint8)
    blocks[0, 8:-8] = 0x7F  # which is 1.0 in a scale
    blocks[0, 8:1032] = blocks[0, 1064:2088] = 0
    assert layout.count_finite(blocks) == 1
    blocks[0, 2087] = 0xFF
    assert layout.count_finite(blocks) == 0


def test_a_block_that_is_shorter_than_its_layout_is_refused():
    with pytest.raises(ValueError, match="a block has 31 bytes"):
        HALVES.count_finite([bytes(32), bytes(31)])


def stored_in_place(spoiled, test):
    """Save twelve blocks in batches of three, and return the numbers of those that arrive."""
    link, blocks, ended = SendingLink(), np.zeros((12, 32), np.uint8), SimpleQueue()
    keys = blocks + np.arange(12, dtype=np.uint8)[:, None]
    blocks[spoiled, -2:] = 0xFF
    mover = Mover([link])
    mover.submit(InPlaceJob(keys, list(blocks), ended.put, is_load=False, test=test))
    mover.close()
    job = ended.get()
    assert job.ok.sum() == len(link.stored) == 12 - job.nonfinite_blocks
    return [key[0] for key in link.stored]


@pytest.mark.parametrize("parts", [1, 2, 4])
@pytest.mark.parametrize("spoiled", range(12))
def test_a_save_in_place_ends_before_the_page_with_nan(monkeypatch, spoiled, parts):
    monkeypatch.setattr(in_place, "BATCH_BYTES", 3 * 32)
    stored = stored_in_place([spoiled, 11], FloatTest([HALVES] * 12, parts))
    assert stored == list(range(spoiled - spoiled % parts))


def test_each_block_is_tested_by_its_own_layout():
    assert stored_in_place([0, 2, 5, 7], FloatTest([FloatLayout(), HALVES] * 6)) == [0, 1, 2, 3, 4]


def test_a_later_save_in_place_of_the_same_request_stores_nothing():
    requests = NonfiniteRequests()
    saves = ("a", [11]), ("a", []), ("b", [])
    tests = [(bad, FloatTest([HALVES] * 12, 1, name, requests)) for name, bad in saves]
    assert [len(stored_in_place(*each)) for each in tests] == [11, 0, 12]


@pytest.mark.parametrize("spoiled", range(7))
def test_the_connector_drops_a_request_from_its_first_nan_on(spoiled):
    cache, link, figures = MemoryCache(64), SendingLink(), Figures()
    cache.nonfinite_ids = {spoiled}
    mover = Mover([link])
    staged = StagedCache([cache], [[bytes(32)]], link, lambda: np.zeros(128, np.uint8))
    saver = Saver(mover, staged, figures)
    runs = ("a", range(7)), ("b", range(10, 13)), ("a", range(7, 10))
    for ticket, (request, ids) in enumerate(runs):
        run = BlockRun(request, [b"%d" % n for n in ids], list(ids), ticket=ticket)
        saver.begin(run, lambda: None)
    mover.close()
    kept = [*range(spoiled), 10, 11, 12]
    assert list(link.stored.values()) == list(map(bytes, cache.blocks[kept]))
    assert saver.take_ended() == [0, 1, 2]
    counts = figures.take()
    assert counts["nonfinite_blocks"] == counts["dropped_blocks"] == 10 - spoiled


def test_only_the_latest_requests_are_remembered(monkeypatch):
    monkeypatch.setattr(nonfinite, "_MOST_REQUESTS", 2)
    requests = NonfiniteRequests()
    for name in "abc":
        requests.add(name)
    assert [name in requests for name in "abc"] == [False, True, True]


def test_many_drops_are_all_counted_and_logged_once(caplog):
    reported = []
    drops = NonfiniteDrops(reported.append)
    for blocks in (0, 3, 4):
        drops.add(blocks)
    assert sum(reported) == drops.blocks == 7
    assert ["NaN or infinity" in line for line in caplog.messages] == [True]
