"""Blocks that an engine was promised and did not get, or that were taken from it while they moved.

Scheduler, loads and saves are those of vLLM's connector, before a real agent.
"""

from __future__ import annotations

import numpy as np
import pytest

from host_driver.emulated import EmulatedAgent
from host_driver.integrations.sglang.prefixes import PoolPresence, usable_prefix
from host_driver.integrations.vllm.protocol.plan import BlockRun
from tests.support.driver.driver_calls import frozen
from tests.support.engines.small_engine import SmallEngine
from tests.support.engines.vllm_requests import FakeRequest, FakeStep
from tests.support.waiting import wait_until

MINE, THEIRS = [1, 2, 3, 4, 5], [11, 12, 13, 14, 15]
"""Where the blocks of two requests with the same text lie; the last one is never full."""


def prompt(name: str, tokens: int = 17) -> FakeRequest:
    return FakeRequest(name, tokens)


def arrived(engine: SmallEngine, count: int) -> bool:
    """Whether the first blocks of ``THEIRS`` are those of ``MINE``, in every rank."""
    return all(
        np.array_equal(rank.cache.blocks[THEIRS[:count]], rank.cache.blocks[MINE[:count]])
        for rank in engine.ranks
    )


def test_blocks_that_did_not_come_are_named(agent: EmulatedAgent) -> None:
    """LMCache#3388, LMCache#2865, vllm#49556: a load that had failed was reported as done."""
    with SmallEngine(agent.control, "named") as engine:
        first, second = prompt("first"), prompt("second")
        engine.compute(first, MINE)
        tokens = engine.promised(second)
        engine.ranks[0].lose(second.block_hashes[2])
        assert engine.load(second, THEIRS, tokens) == [{13, 14}]
        assert arrived(engine, 2)


def test_what_was_promised_and_lost_is_not_promised_again(agent: EmulatedAgent) -> None:
    """sglang#40193, sglang#30322, sglang#31315: hits shrank unseen, or were fetched for ever."""
    with SmallEngine(agent.control, "promised") as engine:
        first, second = prompt("first"), prompt("second")
        engine.compute(first, MINE)
        assert engine.promised(second) == 16
        engine.ranks[0].lose(second.block_hashes[1])
        engine.load(second, THEIRS, 16)
        assert engine.promised(second) == 4
        figures = [engine.ranks[0].count(each) for each in ("loaded_blocks", "missing_blocks")]
        assert figures == [1, 3]
        assert engine.scheduler.figures.take() == {"asked_blocks": 8, "found_blocks": 4}


def test_a_hit_is_what_all_ranks_have(agent: EmulatedAgent) -> None:
    """LMCache#1467, LMCache#1101, LMCache#1426: ranks saw different hits, and the engine ended."""
    with SmallEngine(agent.control, "shards", ranks=2) as engine:
        first, second = prompt("first"), prompt("second")
        engine.compute(first, MINE)
        engine.ranks[1].lose(second.block_hashes[2])
        assert engine.promised(second) == 8
        assert engine.load(second, THEIRS, 8) == [set(), set()]
        assert arrived(engine, 2)


def test_ranks_that_got_unequal_parts_go_on_together(agent: EmulatedAgent) -> None:
    """sglang#30760, sglang#22607: one rank waited in a collective for one that had gone on."""
    with SmallEngine(agent.control, "uneven", ranks=2) as engine:
        first, second = prompt("first"), prompt("second")
        engine.compute(first, MINE)
        tokens = engine.promised(second)
        engine.ranks[1].lose(second.block_hashes[2])
        assert engine.load(second, THEIRS, tokens) == [set(), {13, 14}]
        assert engine.promised(second) == 8


def test_a_page_counts_only_with_its_parts_in_all_pools(agent: EmulatedAgent) -> None:
    """sglang#30057, sglang#31108: tokens were there, and a page of a side pool was not."""
    with SmallEngine(agent.control, "pools", ranks=2) as engine:
        engine.compute(prompt("first"), MINE)
        names = prompt("second").block_hashes
        main, side = engine.ranks
        side.lose(names[2])
        stored = [rank.has(names) for rank in (main, side)]
        assert [each.tolist() for each in stored] == [[True] * 4, [True, True, False, True]]
        assert usable_prefix("kv", stored[0], {"side": PoolPresence(stored[1])}).pages == 2


def test_blocks_of_a_preempted_request_stay_held_until_they_are_saved(agent: EmulatedAgent) -> None:
    """vllm#52360, vllm-ascend#14055: blocks were saved when they were another request's."""
    with SmallEngine(agent.control, "preempted", ranks=2) as engine:
        assert engine.promised(prompt("first")) == 0
        (run,) = engine.scheduler.plan_step(FakeStep({"first": 17}, {"first": MINE})).saves
        engine.scheduler.plan_step(FakeStep(preempted_req_ids={"first"}))
        for rank in engine.ranks:
            assert engine.pool.held == MINE[:4]
            rank.saver.begin(run, lambda: None)
            wait_until(lambda rank=rank: rank.saver.take_ended() == [run.ticket])
            engine.scheduler.saves_ended([run.ticket])
        assert engine.pool.held == []
        second = prompt("second")
        assert engine.load(second, THEIRS, engine.promised(second)) == [set(), set()]
        assert arrived(engine, 4)


@pytest.mark.hard
@pytest.mark.slow
def test_every_load_and_save_ends_once_when_the_agent_is_lost(agent: EmulatedAgent) -> None:
    """vllm#46283, vllm#41269, vllm#46240, vllm-ascend#16662: blocks were held, or freed twice."""
    requests = [f"request {number}" for number in range(8)]
    with SmallEngine(agent.control, "lost", deadline_ms=1000) as engine:
        (rank,) = engine.ranks
        wait_until(lambda: rank.link.is_up)
        ended: list[str] = []
        read: list[int] = []

        def all_have_ended() -> bool:
            ended.extend(rank.loader.take_ended())
            read.extend(rank.saver.take_ended())
            return len(ended) >= len(requests) and len(read) == len(requests)

        with frozen(agent.pid):
            for number, name in enumerate(requests):
                run = BlockRun(name, [name.encode()], [number], ticket=number)
                rank.saver.begin(run, lambda: None)
                rank.loader.begin([run], lambda: None)
            wait_until(all_have_ended)
        assert sorted(ended) == requests
        assert rank.loader.take_missing() == set(range(8))
        assert sorted(read) == list(range(8))
        assert (rank.loader.take_ended(), rank.saver.take_ended()) == ({}, [])


def test_a_prompt_is_looked_up_in_one_question_a_rank(agent: EmulatedAgent) -> None:
    """vllm-ascend#16004, Mooncake#467: an object for each layer, and a question for each object."""
    blocks = 200
    with SmallEngine(agent.control, "long", ranks=2) as engine:
        first, second = prompt("first", 4 * blocks + 1), prompt("second", 4 * blocks + 1)
        stored = engine.ask(lambda dpu: dpu.stats().store.stored)
        engine.compute(first, range(1, blocks + 2))
        assert engine.ask(lambda dpu: dpu.stats().store.stored) == stored + 2 * blocks
        before = engine.ask(lambda dpu: sum(dpu.stats().commands.values()))
        assert engine.promised(second) == 4 * blocks
        assert engine.ask(lambda dpu: sum(dpu.stats().commands.values())) == before + 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("tokens", "local", "promised"),
    [(16, 0, 12), (17, 0, 16), (15, 0, 12), (17, 4, 12), (17, 16, 0), (16, 12, 0), (3, 0, 0)],
)
def test_no_hit_is_the_whole_prompt_or_what_is_there_already(
    agent: EmulatedAgent, tokens: int, local: int, promised: int
) -> None:
    """LMCache#3322, LMCache#2090: a hit of all tokens, or with the local ones, ended the engine."""
    with SmallEngine(agent.control, "whole") as engine:
        engine.compute(prompt("first"), MINE)
        assert engine.promised(prompt("second", tokens), local) == promised
