"""Fetching a result runs the lookup, and a slow agent does not block the caller."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable

import numpy as np
import pytest
from numpy.typing import NDArray

from host_driver.integrations.agent_link import LinkCall
from host_driver.integrations.lmcache.lookups import Lookups
from host_driver.integrations.lmcache.object_keys import KeyMaker
from kvlane.capsule import KeyArray
from tests.support.waiting import is_readable
from tests.unit.host_driver.integrations.lmcache.test_object_keys import Key

LIMIT_S = 60
Found = NDArray[np.bool_]


def key(number: int) -> Key:
    return Key(chunk_hash=number.to_bytes(32, "big"))


class Asked:
    """An agent that has every second key that it is asked for, and what is noted of that."""

    def __init__(self) -> None:
        self.counts: list[int] = []
        self.noted = self.roused = 0
        self.ended = True
        self.answer: Callable[[Found], Found | None] = lambda found: found

    def find(self, keys: KeyArray) -> LinkCall[Found | None]:
        self.counts.append(len(keys))
        found = np.arange(len(keys)) % 2 == 0
        return LinkCall(self.ended, lambda: self.answer(found))

    def rouse(self) -> None:
        self.roused += 1

    def note(self, keys: KeyArray, found: Found) -> None:
        assert len(keys) == len(found)
        self.noted += int(found.sum())


@pytest.fixture
def asked() -> Asked:
    return Asked()


@pytest.fixture
def lookups(asked: Asked) -> Lookups:
    return Lookups(KeyMaker(bytes(32)), asked.find, asked.note, asked.rouse)


def is_told(lookups: Lookups, timeout_s: float = 0) -> bool:
    return is_readable(lookups.results.event_fd, timeout_s)


def test_all_that_is_due_is_one_question(lookups: Lookups, asked: Asked) -> None:
    lookups.submit(1, [key(1), key(2), key(3)])
    lookups.submit(2, [])
    lookups.submit(3, [key(4)])
    assert is_told(lookups)
    assert (asked.counts, asked.roused) == ([], 1)
    results = [lookups.fetch(number) for number in (3, 2, 1)]
    assert [found.tolist() for found in results if found is not None] == [
        [False],
        [],
        [True, False, True],
    ]
    assert (asked.counts, asked.noted) == ([4], 2)
    assert lookups.fetch(1) is None
    lookups.close()


def test_a_slow_agent_is_waited_for_by_a_thread(lookups: Lookups, asked: Asked) -> None:
    go_on = threading.Event()

    def late(found: Found) -> Found:
        assert go_on.wait(LIMIT_S)
        return found

    asked.ended, asked.answer = False, late
    lookups.submit(1, [key(1)])
    assert lookups.fetch(1) is None
    os.eventfd_read(lookups.results.event_fd)
    assert not is_told(lookups)
    go_on.set()
    assert is_told(lookups, LIMIT_S)
    found = lookups.fetch(1)
    assert found is not None
    assert found.tolist() == [True]
    lookups.close()


def test_where_nobody_answers_nothing_is_found_or_noted(lookups: Lookups, asked: Asked) -> None:
    asked.answer = lambda _: None
    lookups.submit(1, [key(1)])
    found = lookups.fetch(1)
    assert found is not None
    assert found.tolist() == [False]
    assert asked.noted == 0
    lookups.close()


@pytest.mark.parametrize("ended", [True, False])
def test_a_lookup_that_fails_has_a_result(lookups: Lookups, asked: Asked, ended: bool) -> None:
    def fail(_: Found) -> Found:
        raise ValueError("an unexpected error")

    asked.ended, asked.answer = ended, fail
    lookups.submit(1, [key(1), key(2)])
    found = lookups.fetch(1)
    lookups.close()
    found = lookups.fetch(1) if found is None else found
    assert found is not None
    assert found.tolist() == [False, False]


def test_each_task_is_told_of_though_nobody_came_for_those_before(
    lookups: Lookups, asked: Asked
) -> None:
    """LMCache gives a request up whose other lookups fail, and never asks for it again."""
    lookups.submit(1, [key(1)])
    os.eventfd_read(lookups.results.event_fd)
    lookups.submit(2, [key(2)])
    assert is_told(lookups)
    assert asked.roused == 1
    lookups.close()
