"""A spinning loop gives the core to others, and sleeps instead after they have kept it long."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from kvlane.kernels.native._scheduling_kernels import (
    LONG_YIELD_NS,
    MOST_OWED_SLEEPS,
    UNYIELDING_NS,
    sleeps_owed_after,
)
from tests.support.memory_kernels import turns_until


@pytest.mark.parametrize("idle_ns", [0, UNYIELDING_NS - 1, UNYIELDING_NS, 1 << 40])
def test_a_turn_comes_to_an_end(idle_ns: int) -> None:
    words = np.zeros(2, np.int64)
    assert turns_until(int(words.ctypes.data), idle_ns, 1) == 1


@pytest.mark.parametrize("idle_ns", [0, UNYIELDING_NS])
def test_a_loop_spins_again_after_its_owed_sleeps(idle_ns: int) -> None:
    words = np.array([0, 3], np.int64)
    assert [turns_until(int(words.ctypes.data), idle_ns, 1) for _ in range(4)] == [0, 0, 0, 1]


@pytest.mark.parametrize(
    ("before", "yield_ns", "after"),
    [
        (0, LONG_YIELD_NS, -1),
        (-MOST_OWED_SLEEPS, 0, -MOST_OWED_SLEEPS),
        (0, 3_000_000, 3_000),
        (-4_000, 3_000_000, -1_000),
        (0, 1 << 40, MOST_OWED_SLEEPS),
    ],
)
def test_a_long_yield_costs_the_sleeps_that_short_ones_have_not_repaid(before, yield_ns, after):
    assert getattr(sleeps_owed_after, "py_func", sleeps_owed_after)(before, yield_ns) == after


def test_a_loop_stops_spinning_beside_a_busy_process() -> None:
    words, core = np.zeros(2, np.int64), {min(os.sched_getaffinity(0))}

    def spin() -> None:
        os.sched_setaffinity(0, core)
        turns_until(int(words.ctypes.data), UNYIELDING_NS, 1 << 40)

    command = [sys.executable, "-S", "-c", "while True: pass"]
    with ThreadPoolExecutor(1) as pool, subprocess.Popen(command) as busy:
        try:
            os.sched_setaffinity(busy.pid, core)
            pool.submit(spin).result()
        finally:
            words[0] = 1
            busy.kill()
    assert 0 < words[1] < MOST_OWED_SLEEPS


def test_one_core_is_enough_for_who_waits_and_who_is_waited_for() -> None:
    word = np.zeros(2, np.int64)
    address = int(word.ctypes.data)
    core = {min(os.sched_getaffinity(0))}
    waited: list[int] = []

    def wait() -> None:
        os.sched_setaffinity(0, core)
        waited.append(turns_until(address, UNYIELDING_NS, 1 << 40))

    def set_word() -> None:
        os.sched_setaffinity(0, core)
        word[0] = 1

    threads = [threading.Thread(target=work, daemon=True) for work in (wait, set_word)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(waited) == 1
