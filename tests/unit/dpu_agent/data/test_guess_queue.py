"""The queue of guesses equals a dictionary in order of arrival behind a ``RateLimiter``."""

from __future__ import annotations

import random

import numpy as np
import pytest

from dpu_agent.base.rate_limiter import UNLIMITED, RateLimiter
from dpu_agent.cache._index_kernels import KEY_WORDS, SECRETS
from dpu_agent.cache.index import new_index
from dpu_agent.data.tiering._guess_queue_kernels import (
    GUESSES,
    LIFE_NS,
    GuessQueue,
    add_guesses,
    charge,
    take_guess,
)

SPREAD = new_index(1, seed=1).secrets
ONE_BUCKET = np.zeros(SECRETS, np.int64)


def add(queue, numbers, now=0, *, may_repeat=False):
    keys = np.zeros((len(numbers), KEY_WORDS), np.int64)
    keys[:, -1] = numbers
    add_guesses(queue.address, keys, now, may_repeat)


def take(queue, now=0):
    key = np.empty(KEY_WORDS, np.int64)
    return int(key[-1]) if take_guess(queue.address, key, now) else None


@pytest.mark.parametrize("secrets", [SPREAD, ONE_BUCKET], ids=["spread", "one bucket"])
@pytest.mark.parametrize("rate", [UNLIMITED, 300, 5000])
def test_guesses_leave_in_order_once_fresh_and_at_the_rate(rate, secrets):
    rng, queue, limiter = random.Random(rate), GuessQueue(rate, secrets), RateLimiter.full(rate)
    waiting, skipped, now = {}, 0, 0
    for _ in range(200):
        now += rng.choice([0, 1, LIFE_NS // 20, LIFE_NS // 2])
        numbers = rng.choices(range(30), k=rng.randrange(4))
        add(queue, numbers, now)
        for number in numbers:
            waiting.setdefault(number, now)
        expected = None
        while expected is None and waiting and limiter.is_open(now):
            oldest = next(iter(waiting))
            if now - waiting.pop(oldest) > LIFE_NS:
                skipped += 1
            else:
                expected = oldest
        assert (take(queue, now), queue.count("skipped")) == (expected, skipped)
        if expected is not None:
            limiter.take(1000)
            charge(queue.address, 1000)
        elif waiting:
            assert queue.count("opens_in_ns") == limiter.opens_in_ns()
    assert skipped > 0


def test_a_full_queue_skips_guesses_and_goes_on_round_its_ring():
    queue = GuessQueue(UNLIMITED, SPREAD)
    add(queue, range(GUESSES + 3))
    assert (queue.count("skipped"), take(queue), take(queue)) == (3, 0, 1)
    add(queue, [2, GUESSES - 1, 1, 1, 0])
    assert [take(queue) for _ in range(GUESSES)] == [*range(2, GUESSES), 1, 0]
    assert (queue.is_empty, queue.count("skipped")) == (True, 3)


def test_a_lane_may_repeat_a_guess():
    queue = GuessQueue(UNLIMITED, SPREAD)
    add(queue, [7, 7], may_repeat=True)
    assert [take(queue) for _ in range(3)] == [7, 7, None]
