"""The connector's answers to vLLM's scheduler, and its plans for the workers.

Numbers in comments are rows of docs/internals/published-faults.md.
"""

from __future__ import annotations

import threading
from collections.abc import Iterator, Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from host_driver.integrations.vllm.keys.epoch import Epoch
from host_driver.integrations.vllm.protocol.plan import WeightsReport
from host_driver.integrations.vllm.scheduler import request_lookups
from host_driver.integrations.vllm.scheduler.held_blocks import UncertainBlocks
from host_driver.integrations.vllm.scheduler.lookup import StoredParts
from host_driver.integrations.vllm.scheduler.side import SchedulerSide
from tests.support.engines.vllm_requests import (
    FakeLink,
    FakePool,
    FakeRequest,
    FakeStep,
    new_side,
    store_names,
)

ROOTS = [b"0" * 32, b"1" * 32]


@pytest.fixture
def link() -> FakeLink:
    return FakeLink()


@pytest.fixture
def side(link: FakeLink) -> Iterator[SchedulerSide]:
    made = new_side(link, ROOTS, 60)
    yield made
    made.close()


def loadable(side: SchedulerSide, request: FakeRequest, local_tokens: int = 0) -> int:
    """As the scheduler does: ask again until it is known."""
    while (tokens := side.loadable_tokens(request, local_tokens)) is None:
        pass
    return tokens


def run_prefill(side: SchedulerSide, request: FakeRequest, blocks: list[int]) -> list[int]:
    """Compute a whole prompt in one step; returns the blocks that are to be saved."""
    tokens = request.num_tokens - request.num_computed_tokens
    step = FakeStep({request.request_id: tokens}, {request.request_id: blocks})
    plan = side.plan_step(step)
    request.num_computed_tokens += tokens
    return [block for run in plan.saves for block in run.block_ids]


@pytest.mark.parametrize("name", ["skip_reading_prefix_cache", "skip_reading_external_kv"])
def test_a_request_that_wants_all_computed_has_it_so(
    side: SchedulerSide, link: FakeLink, name: str
) -> None:
    """vLLM says so by the first name until 0.33, and by the second since."""
    request = FakeRequest("a", 12)
    store_names(link, ROOTS, request.block_hashes)
    setattr(request, name, True)
    assert loadable(side, request) == 0
    assert link.asked == []


@pytest.mark.parametrize(("tokens", "loaded"), [(12, 8), (13, 12), (15, 12), (3, 0), (4, 0)])
def test_a_hit_is_whole_blocks_and_leaves_the_last_token(
    side: SchedulerSide, link: FakeLink, tokens: int, loaded: int
) -> None:
    # 32: a claim of the whole prompt, or one that ends in a block, stops the scheduler.
    request = FakeRequest("a", tokens)
    store_names(link, ROOTS, request.block_hashes)
    assert loadable(side, request) == loaded


def test_what_the_engine_has_itself_is_not_claimed(side: SchedulerSide, link: FakeLink) -> None:
    # 32: a local hit that was not subtracted crashed the scheduler.
    request = FakeRequest("a", 17)
    store_names(link, ROOTS, request.block_hashes[:3])
    assert loadable(side, request, local_tokens=4) == 8
    assert loadable(side, request, local_tokens=12) == 0
    assert loadable(side, request, local_tokens=16) == 0


def test_an_answer_that_is_late_is_not_awaited(link: FakeLink) -> None:
    # 22: each of those that waited for a stalled agent waited anew.
    answered, match = threading.Event(), link.match_each

    def match_late(chains: Sequence[Sequence[bytes]]) -> Any:
        assert answered.wait(60)
        return match(chains)

    link.match_each = match_late  # type: ignore[method-assign]
    side = new_side(link, ROOTS, 0.02)
    requests = [FakeRequest(name, 17) for name in "abc"]
    for request in requests:
        side.add(request)
    assert [loadable(side, request) for request in requests] == [0, 0, 0]
    answered.set()
    side.close()


def test_the_agent_is_asked_once_for_each_request(side: SchedulerSide, link: FakeLink) -> None:
    # 29: lookups that were repeated in each step dominated the time.
    request = FakeRequest("a", 17)
    side.add(request)
    for _ in range(5):
        loadable(side, request)
    assert link.asked == [4]


def test_a_queue_of_lookups_goes_on_while_the_agent_answers(link: FakeLink) -> None:
    side, turns, match = new_side(link, ROOTS, 1.0), threading.Semaphore(0), link.match_each
    now_s = [0.0]
    side.lookups.clock_s = lambda: now_s[0]
    link.match_each = lambda chains: turns.acquire(timeout=60) and match(chains)
    requests = [FakeRequest(name, 17) for name in "abcd"]
    store_names(link, ROOTS, requests[0].block_hashes)
    for request in requests:
        side.add(request)
    for request in requests:
        now_s[0] += 0.9
        assert side.loadable_tokens(requests[-1], 0) is None
        turns.release()
        assert loadable(side, request) == 16
    side.close()


def test_a_request_with_rare_queries_is_not_put_off_for_ever(link: FakeLink) -> None:
    side, turns, match = new_side(link, ROOTS), threading.Semaphore(1), link.match_each
    now_s, request, answers = [0.0], FakeRequest("a", 17), []
    side.lookups.clock_s = lambda: now_s[0]
    link.match_each = lambda chains: turns.acquire(timeout=60) and match(chains)
    assert loadable(side, request) == 0
    store_names(link, ROOTS, request.block_hashes)
    for _ in range(3):
        now_s[0] += 1
        for _ in range(2):
            side.plan_step(FakeStep())
        answers.append(side.loadable_tokens(request, 0))
        turns.release()
        loadable(side, request)
    assert answers == [None, None, 16]
    side.close()


def test_the_load_limit_counts_from_the_local_hit(side: SchedulerSide, link: FakeLink) -> None:
    request = FakeRequest("a", 33, kv_transfer_params={"max_load_tokens": 9})
    store_names(link, ROOTS, request.block_hashes)
    assert [loadable(side, request, local) for local in (0, 12, 28)] == [8, 8, 4]


@pytest.mark.parametrize("value", [-1, True, "4", 4.0, [4]])
def test_invalid_request_parameters_are_ignored(
    side: SchedulerSide, link: FakeLink, value: object
) -> None:
    names = "max_load_tokens", "max_offload_tokens", "kvlane_saved_tokens"
    request = FakeRequest("a", 13, kv_transfer_params=dict.fromkeys(names, value))
    store_names(link, ROOTS, request.block_hashes[:2])
    request.num_computed_tokens = loadable(side, request)
    assert run_prefill(side, request, [1, 2, 3, 4]) == [3]


def test_a_request_that_is_not_cacheable_loads_and_saves_nothing(link: FakeLink) -> None:
    side, request = new_side(link, ROOTS, is_cacheable=lambda _: False), FakeRequest("a", 13)
    store_names(link, ROOTS, request.block_hashes[:1])
    assert (loadable(side, request), run_prefill(side, request, [1, 2, 3, 4])) == (0, [])
    side.close()


def test_a_request_waits_for_the_weights_of_all_workers_after_a_sleep(
    side: SchedulerSide, link: FakeLink
) -> None:
    request = FakeRequest("a", 9)
    store_names(link, ROOTS, request.block_hashes)
    side.reset(hides=False)
    assert not side.plan_step(FakeStep()).reset, "the weights may still change"
    assert side.loadable_tokens(request, 0) is None
    earlier = side.plan_step(FakeStep()).reset
    side.reset(hides=False)
    assert side.loadable_tokens(request, 0) is None
    reset = side.plan_step(FakeStep()).reset
    side.epoch.hear([WeightsReport(earlier, (0, 0), b""), WeightsReport(reset, (0, 1), b"")])
    assert side.loadable_tokens(request, 0) is None
    side.epoch.hear([WeightsReport(reset, (0, 0), b"")])
    assert loadable(side, request) == 8


def test_an_epoch_with_unchecked_weights_ends_with_the_next_sleep() -> None:
    epoch = Epoch(workers=1)
    epoch.make_private()
    unchecked = epoch.suffix
    epoch.reset(hides=False)
    epoch.hear([WeightsReport(epoch.take_question(), (0, 0), b"")])
    assert epoch.suffix not in (unchecked, b"")


def test_weights_that_change_for_one_step_end_the_sharing() -> None:
    epoch, reports = Epoch(workers=1), []
    for checksum in (b"other", b""):
        epoch.doubt()
        reports.append(WeightsReport(epoch.take_question(), (0, 0), checksum))
    epoch.hear(reports)
    assert epoch.is_known
    assert epoch.suffix


def test_a_block_counts_only_with_the_parts_of_all_ranks(
    side: SchedulerSide, link: FakeLink
) -> None:
    # 13: ranks that saw different hits crashed the engine.
    request = FakeRequest("a", 17)
    store_names(link, ROOTS[:1], request.block_hashes)
    store_names(link, ROOTS[1:], request.block_hashes[:2])
    assert loadable(side, request) == 8


def test_ranks_with_isolated_keys_are_asked_over_their_own_links() -> None:
    links: list[Any] = [FakeLink(), FakeLink()]
    parts = StoredParts([(links[0], ROOTS[:1]), (links[1], ROOTS[1:])])
    names = FakeRequest("a", 17).block_hashes
    store_names(links[0], ROOTS[:1], names)
    store_names(links[1], ROOTS[1:], names[:2])
    assert parts.match([names, names[1:]]) == [2, 1]
    assert parts.exist(names).tolist() == [True, True, False, False]


def test_blocks_that_did_not_come_are_not_promised_again(
    side: SchedulerSide, link: FakeLink
) -> None:
    # 31: the same dead key was fetched again and again.
    request = FakeRequest("a", 17)
    store_names(link, ROOTS, request.block_hashes)
    side.allocated(request, [[7, 8, 9, 10, 11]], loadable(side, request))
    (load,) = side.plan_step(FakeStep()).loads
    assert load.block_ids == [7, 8, 9, 10]
    side.worker_reported({8, 9, 10}, set())
    side.worker_reported(set(), {"a"})
    assert loadable(side, request) == 4
    request.num_computed_tokens = 4
    assert run_prefill(side, request, [7, 8, 9, 10, 11]) == [8, 9, 10]


def test_only_new_full_blocks_are_saved(side: SchedulerSide, link: FakeLink) -> None:
    request = FakeRequest("a", 10)
    store_names(link, ROOTS, request.block_hashes[:1])
    loadable(side, request)
    request.num_computed_tokens = 4
    assert run_prefill(side, request, [5, 6, 7]) == [6]
    request.num_tokens = 12
    request.num_computed_tokens = 11
    assert run_prefill(side, request, [5, 6, 7]) == [7]


def test_blocks_stay_held_until_all_workers_have_saved_them(link: FakeLink) -> None:
    # 18: blocks were held for ever, or given back twice, which ended the engine.
    side, request = new_side(link, ROOTS, pool=(pool := FakePool())), FakeRequest("a", 9)
    loadable(side, request)
    (save,) = side.plan_step(FakeStep({"a": 9}, {"a": [1, 2, 3]})).saves
    request.num_computed_tokens = 9
    for _ in ROOTS:
        side.finished(request, [[1, 2, 3]])
        assert (pool.held, side.held.will_free_some) == ([1, 2], True)
        side.saves_ended([save.ticket])
    assert (pool.held, bool(side.held), side.plan_step(FakeStep()).saves) == ([], False, [])
    side.close()


def test_a_request_that_ends_while_it_loads_is_left_to_the_load(
    side: SchedulerSide, link: FakeLink
) -> None:
    # 18: its blocks would be given back twice.
    request = FakeRequest("a", 9)
    store_names(link, ROOTS, request.block_hashes)
    side.allocated(request, [[1, 2, 3]], loadable(side, request))
    request.num_computed_tokens = 8
    side.finished(request, [[1, 2, 3]])
    assert not side.held


def test_a_request_that_ends_while_another_connector_loads_saves_nothing(
    side: SchedulerSide,
) -> None:
    request = FakeRequest("a", 9)
    assert loadable(side, request) == 0
    request.num_computed_tokens = 8
    side.finished(request, [[1, 2, 3]])
    assert not side.held


def test_the_last_blocks_are_saved_when_a_request_ends(side: SchedulerSide) -> None:
    request = FakeRequest("a", 7)
    loadable(side, request)
    assert run_prefill(side, request, [1, 2]) == [1]
    request.num_tokens, request.num_computed_tokens = 9, 8
    side.finished(request, [[1, 2, 3]])
    (save,) = side.plan_step(FakeStep()).saves
    assert save.block_ids == [2]


def test_nothing_is_found_after_a_reset(side: SchedulerSide, link: FakeLink) -> None:
    # 28: after an update of the weights the store served the old ones' blocks.
    before, after = FakeRequest("a", 9), FakeRequest("b", 9)
    store_names(link, ROOTS, before.block_hashes)
    assert loadable(side, before) == 8
    side.forget_all()
    assert loadable(side, after) == 0
    side.allocated(before, [[1, 2, 3]], 8)
    (load,) = side.plan_step(FakeStep()).loads
    assert not {name for name in load.names if name in before.block_hashes}


def adapter(path: Path | str, number: int, *, in_place: bool = False) -> SimpleNamespace:
    return SimpleNamespace(lora_path=str(path), lora_int_id=number, load_inplace=in_place)


def test_adapters_of_one_name_are_told_apart(side: SchedulerSide, tmp_path: Path) -> None:
    # 4: the engine's hash has only the adapter's name.
    for name in ("one", "two"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "adapter_config.json").write_text("{}")
        (tmp_path / name / "adapter_model.safetensors").write_text(name)
    first = FakeRequest("a", 9, lora_request=adapter(tmp_path / "one", 1))
    second = FakeRequest("b", 9, lora_request=adapter(tmp_path / "two", 2))
    names = []
    for request in (first, second):
        loadable(side, request)
        step = FakeStep({request.request_id: 9}, {request.request_id: [1, 2, 3]})
        names += [run.names for run in side.plan_step(step).saves]
    assert len(names) == 2
    assert not set(names[0]) & set(names[1])


def test_an_agent_that_is_away_has_nothing(side: SchedulerSide, link: FakeLink) -> None:
    # 20: a store's exception ended the engine.
    request = FakeRequest("a", 9)
    store_names(link, ROOTS, request.block_hashes)
    link.is_up = False
    assert loadable(side, request) == 0


def test_a_slow_agent_is_waited_for_once_in_a_step(
    side: SchedulerSide, link: FakeLink, monkeypatch: pytest.MonkeyPatch
) -> None:
    # 22: each request that waited held up those that ran.
    answer, waits = threading.Event(), []

    def wait(_: object, timeout_s: float) -> None:
        waits.append(timeout_s)

    monkeypatch.setattr(request_lookups, "wait", wait)
    monkeypatch.setattr(link, "match_each", lambda _: answer.wait(60) and np.zeros(2, int))
    requests = [FakeRequest(str(number), 9) for number in range(20)]
    for _ in range(2):
        assert [side.loadable_tokens(request, 0) for request in requests] == [None] * 20
        side.plan_step(FakeStep())
    answer.set()
    assert [bool(wait_s) for wait_s in waits] == 2 * [True, *19 * [False]]


@pytest.mark.parametrize(("step_s", "wait_s"), [(0.001, 0.002), (0.2, 0.02), (10, 0.05)])
def test_a_step_waits_for_lookups_for_a_share_of_the_last_step(
    side: SchedulerSide, link: FakeLink, monkeypatch: pytest.MonkeyPatch, step_s, wait_s
) -> None:
    answer, waits, now_s = threading.Event(), [], [0.0]
    side.lookups.clock_s = lambda: now_s[0]
    monkeypatch.setattr(request_lookups, "wait", lambda _, timeout_s: waits.append(timeout_s))
    monkeypatch.setattr(link, "match_each", lambda _: answer.wait(60) and np.zeros(2, int))
    side.plan_step(FakeStep())
    now_s[0] += step_s
    assert side.loadable_tokens(FakeRequest("a", 9), 0) is None
    answer.set()
    assert waits == [pytest.approx(wait_s)]


def test_the_rank_that_got_least_decides_what_is_there(side: SchedulerSide, link: FakeLink) -> None:
    # 31: a rank that told later of a gap further on had the first one promised again.
    request = FakeRequest("a", 17)
    store_names(link, ROOTS, request.block_hashes)
    side.allocated(request, [[7, 8, 9, 10, 11]], loadable(side, request))
    side.plan_step(FakeStep())
    side.worker_reported({7, 8, 9, 10}, set())
    side.worker_reported({9, 10}, {"a"})
    assert loadable(side, request) == 0
    assert run_prefill(side, request, [7, 8, 9, 10, 11]) == [7, 8, 9, 10]


def test_a_question_that_fails_finds_nothing(
    side: SchedulerSide, link: FakeLink, monkeypatch: pytest.MonkeyPatch
) -> None:
    # 20: whatever the scheduler is given to raise ends the engine.
    def fail(*_: object) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(link, "call", fail)
    assert loadable(side, FakeRequest("a", 9)) == 0


@pytest.mark.parametrize("changed", ["adapter.safetensors", "adapter_config.json"])
@pytest.mark.parametrize(("number", "in_place"), [(2, False), (1, True), (1, False)])
def test_an_adapter_that_was_loaded_anew_neither_loads_nor_saves(
    side: SchedulerSide, link: FakeLink, tmp_path: Path, changed: str, number: int, in_place: bool
) -> None:
    # 4: an adapter that is trained on keeps its name and its folder.
    def run(name: str, lora: SimpleNamespace) -> tuple[int | None, list[bytes]]:
        tokens = loadable(side, FakeRequest(name, 9, lora_request=lora))
        saves = side.plan_step(FakeStep({name: 9}, {name: [1, 2, 3]})).saves
        return tokens, [block for each in saves for block in each.names]

    (tmp_path / "adapter.safetensors").write_text("first")
    (tmp_path / "adapter_config.json").write_text("first")
    store_names(link, ROOTS, run("a", adapter(tmp_path, 1))[1])
    assert run("b", adapter(tmp_path, 1))[0] == 8
    (tmp_path / changed).write_text("second")
    assert run("c", adapter(tmp_path, number, in_place=in_place)) == (0, [])


def test_a_request_whose_adapter_is_replaced_saves_nothing(
    side: SchedulerSide, tmp_path: Path
) -> None:
    (tmp_path / "adapter.safetensors").write_text("first")
    (tmp_path / "adapter_config.json").write_text("first")
    loadable(side, FakeRequest("a", 9, lora_request=adapter(tmp_path, 1)))
    (tmp_path / "adapter.safetensors").write_text("second")
    assert not side.plan_step(FakeStep({"a": 9}, {"a": [1, 2, 3]})).saves


def test_what_was_computed_with_blocks_on_their_way_is_saved_when_they_have_come(
    link: FakeLink,
) -> None:
    # 7: blocks that were computed behind a missing one were stored under the right name.
    evicted: set[int] = set()
    uncertain = UncertainBlocks(evicted.update)
    side = new_side(link, ROOTS, 60, uncertain=uncertain)
    request = FakeRequest("a", 17)
    store_names(link, ROOTS, request.block_hashes[:3])
    blocks = [7, 8, 9, 10, 11]
    side.allocated(request, [blocks], loadable(side, request))
    request.num_computed_tokens = 12
    twin = FakeRequest("b", 17)
    assert side.loadable_tokens(twin, local_tokens=16) is None
    assert run_prefill(side, request, blocks) == []
    side.worker_reported({8}, set())
    assert evicted == {8, 9, 10, 11}
    assert loadable(side, twin, local_tokens=4) == 8
    request.num_computed_tokens = 4
    assert run_prefill(side, request, blocks) == []
    # With this step it is known that the one before was right.
    side.finished(request, [blocks])
    (save,) = side.plan_step(FakeStep()).saves
    assert save.block_ids == [8, 9, 10]
    side.close()
