"""The circuit breaker and the host's pool."""

from __future__ import annotations

import random

import pytest

from host_driver import FallbackConfig, KeyStatus, Namespace
from host_driver.fallback import pool as pools
from host_driver.fallback.breaker import CircuitBreaker
from host_driver.fallback.pool import ENTRY_BYTES, HostPool
from kvlane.errors import CapacityError, ConfigError

KEYS = [bytes([n]) * 32 for n in range(6)]


def beats_until_trusted(breaker: CircuitBreaker, *, was_planned: bool = False) -> int:
    breaker.note_end(was_planned=was_planned)
    return next(n for n in range(100) if breaker.trusts or breaker.note_beat(True))


@pytest.mark.parametrize(
    ("beats", "trips"), [("--", False), ("---", True), ("-+-+-", True), ("--++++-", False)]
)
def test_an_agent_that_misses_half_of_its_beats_trips(beats: str, trips: bool) -> None:
    breaker = CircuitBreaker(3, 3)
    for beat in beats:
        breaker.note_beat(beat == "+")
    assert breaker.has_tripped == trips


def test_each_relapse_doubles_the_wait_and_a_steady_time_forgives() -> None:
    breaker = CircuitBreaker(3, 3)
    assert [beats_until_trusted(breaker) for _ in range(5)] == [3, 6, 12, 24, 24]
    for _ in range(60):
        breaker.note_beat(True)
    assert beats_until_trusted(breaker) == 3
    breaker.note_beat(False)
    assert not breaker.trusts
    assert beats_until_trusted(breaker, was_planned=True) == 0


def test_a_full_pool_keeps_the_start_of_a_chain_and_evicts_its_end() -> None:
    pool = HostPool(3 * (ENTRY_BYTES + 1), Namespace())
    assert pool.store(KEYS[:4], [b"x"] * 4).ok.tolist() == [True, True, True, False]
    assert pool.store(KEYS[5:], [b"y"], persistent=True).statuses == KeyStatus.NOT_PERSISTENT
    assert pool.exist(KEYS).nonzero()[0].tolist() == [0, 1, 5]
    assert pool.unsent_changes == 3


def test_a_deletion_that_cannot_be_noted_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pools, "MOST_DELETIONS", 5)
    with pytest.raises(CapacityError, match="after the outage"):
        HostPool(0, Namespace()).delete(KEYS)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_changes_during_a_handover_reach_the_agent_in_order(seed: int) -> None:
    rng, pool = random.Random(seed), HostPool(1 << 20, Namespace())
    agent = dict.fromkeys(KEYS[:3], b"old")
    wanted = dict(agent)
    for turn in range(40):
        batch = pool.next_blocks() or pool.next_deletions()
        for key in rng.choices(KEYS, k=4 if turn < 30 else 0):
            if rng.random() < 0.5:
                pool.delete([key])
                wanted.pop(key, None)
            else:
                pool.store([key], [wanted.setdefault(key, rng.randbytes(4))])
        for key, _, block in batch:
            agent.setdefault(key, block) if block else agent.pop(key, None)
        pool.note_sent(batch)
    assert (agent, pool.unsent_changes) == (wanted, 0)


@pytest.mark.parametrize("wrong", [{"policy": "x"}, {"pool_bytes": "1GiB"}, {"heartbeat_ms": 0}])
def test_a_wrong_setting_is_named(wrong: dict) -> None:
    with pytest.raises(ConfigError, match=next(iter(wrong))):
        FallbackConfig(**wrong)
