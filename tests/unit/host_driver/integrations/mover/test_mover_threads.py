"""Jobs over several links: each ends once, also where links are lost or refuse."""

import itertools
import multiprocessing
import os
import threading
from contextlib import closing
from queue import SimpleQueue

import numpy as np
import pytest

from host_driver import KeyStatus, StoreResult
from host_driver.integrations.mover import in_place
from host_driver.integrations.mover.in_place import InPlaceJob
from host_driver.integrations.mover.threads import Mover
from tests.support.engines.sending_link import SendingLink, failed
from tests.support.waiting import PATIENCE_S

KEYS = np.arange(8 * 32, dtype=np.uint8).reshape(8, 32)


@pytest.fixture
def links(monkeypatch):
    monkeypatch.setattr(in_place, "BATCH_BYTES", 64)
    return [SendingLink(), SendingLink()]


def begin(mover, ready=None, *, is_load=False):
    ended = SimpleQueue()
    mover.submit(InPlaceJob(KEYS, KEYS.copy(), ended.put, is_load=is_load), ready)
    return lambda: ended.get(timeout=PATIENCE_S)


def refuse(*_):
    raise ValueError("not this one")


@pytest.mark.parametrize(
    ("mib", "sizes"),
    [([4, 12, 30, 1, 17], [2, 1, 1, 1]), ([2] * 4, [2, 2]), ([0.5] * 8, [8]), ([], [])],
)
def test_batches_are_bounded_and_give_work_to_all_links(mib, sizes):
    blocks = [np.broadcast_to(np.uint8(0), int(each * 2**20)) for each in mib]
    job = InPlaceJob(KEYS[: len(mib)], blocks, id, is_load=False, links=2)
    assert [len(job.open(batch, 0).keys) for batch in range(job.batches)] == sizes


def test_each_link_has_two_batches_in_flight(links):
    with closing(Mover(links)) as mover:
        assert begin(mover)().ok.all()
    assert [(len(link.stored), link.most_in_flight) for link in links] == [(4, 2)] * 2


@pytest.mark.parametrize(
    ("name", "value", "saved"),
    [
        ("is_up", False, 8),
        ("store", lambda keys, _: failed(keys), 4),
        ("store", refuse, 2),
        ("send_store", refuse, 0),
    ],
)
def test_a_job_with_a_faulty_link_ends_with_nothing_in_flight(links, name, value, saved):
    setattr(links[0], name, value)
    with closing(Mover(links)) as mover:
        assert begin(mover)().ok.sum() == saved
        assert [link.in_flight for link in links] == [0, 0]
        delattr(links[0], name)
        assert begin(mover)().ok.all()


@pytest.mark.parametrize("ready", [None, int])
def test_a_job_after_the_close_ends_at_once(links, ready):
    mover = Mover(links)
    mover.close()
    assert not begin(mover, ready)().ok.any()


def test_a_load_waits_neither_for_a_save_nor_for_the_device_of_another(links):
    goes_on = threading.Event()
    with closing(Mover(links[:1])) as mover:
        begin(mover)()
        links[0].store = lambda keys, _: goes_on.wait() and failed(keys)
        try:
            begin(mover)
            begin(mover, goes_on.wait, is_load=True)
            assert begin(mover, is_load=True)().ok.all()
        finally:
            goes_on.set()


@pytest.mark.parametrize(
    ("refusals", "wait_s", "saved"),
    [
        pytest.param(3, 0.5, 8, id="a short lack of room loses nothing"),
        pytest.param(100, 0.5, 2, id="a lasting one ends the save"),
        pytest.param(100, 0, 4, id="a refusal without a wait is not repeated"),
    ],
)
def test_a_save_without_room(links, refusals, wait_s, saved):
    waits = []
    calls = itertools.count()
    store = links[0].store

    def keep_only_the_first(keys, blocks):
        if next(calls) >= refusals:
            return store(keys, blocks)
        waits.append(wait_s)
        (first,) = store(keys[:1], blocks[:1]).statuses
        return StoreResult(np.array([first, KeyStatus.NO_SPACE], np.uint8))

    links[0].store = keep_only_the_first
    with closing(Mover(links[:1], clock_s=lambda: sum(waits))) as mover:
        assert (begin(mover)().statuses == KeyStatus.OK).sum() == saved
    assert len(waits) <= 7


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_child_moves_its_own_jobs(links):
    with closing(Mover(links)) as mover:
        child = multiprocessing.get_context("fork").Process(
            target=lambda: os._exit(not begin(mover)().ok.all())
        )
        child.start()
        child.join()
    assert child.exitcode == 0
