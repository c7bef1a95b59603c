"""A clear removes SGLang's pages, and a server flushes its own before it stores again."""

from __future__ import annotations

import time
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from torch.distributed import HashStore

from host_driver import AdminClient
from host_driver.integrations import generations
from host_driver.integrations.sglang import clears, retraction
from kvlane.errors import PermissionDeniedError
from tests.engines.sglang.schedulers import PARALLEL, PATIENT, AbortReq, Mode, Scheduler, install
from tests.engines.sglang.storages import page_hashes
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.agent_process import AgentProcess
from tests.support.waiting import wait_until

OLD, NEW = page_hashes(1, "old"), page_hashes(1, "new")


@pytest.fixture(autouse=True)
def _modules(monkeypatch):
    install(monkeypatch)


@pytest.fixture(scope="module")
def agent():
    with AgentProcess() as process:
        yield process


@pytest.fixture
def ranks(agent):
    """Two busy ranks that have heard of a clear."""
    with ExitStack() as stack:
        made = [Scheduler(agent.control) for _ in range(2)]
        for rank in made:
            stack.enter_context(closing(rank.storage))
            rank.run("first", "second")
        assert made[0].stores(OLD)
        clear(agent, made)
        yield made


def clear(agent, ranks):
    links = {rank.storage._link: rank.storage._link.generation for rank in ranks}
    AdminClient(agent.control).clear()
    wait_until(lambda: all(link.generation > old and link.is_up for link, old in links.items()))


def new_key(ranks, extra_key=None):
    """Return the ``extra_key`` of a new request, which all ranks must agree on."""
    (key,) = {rank.key_of_new_request(extra_key) for rank in ranks}
    return key


def one_pass(ranks):
    """Run a pass of the ranks' loops, and return how often each tree has been reset."""
    sent = [AbortReq(rid="kvlane 1 2"), *ranks[0]._poll_timeout_aborts()]
    for rank in ranks:
        rank.process_input_requests(sent)
    return [rank.tree_cache.resets for rank in ranks]


def test_sglangs_scheduler_has_the_methods_that_the_stand_in_replaces():
    names = "_poll_timeout_aborts", "process_input_requests", "send_control_output"
    assert all(hasattr(Scheduler.__base__, name) for name in (*names, "_prefetch_kvcache"))


def test_sglang_lets_requests_to_generate_and_to_embed_be_salted():
    source = Path(Scheduler.__base__.flush_cache.__code__.co_filename).read_text()
    assert source.count("self._maybe_namespace_elastic_radix_cache(req)") == 2


def test_busy_ranks_flush_in_one_pass_and_then_share_again(ranks):
    first, second = ranks
    for rank in ranks:
        rank.wait("third")
        rank.max_queued_requests, rank.tree_cache.polls_to_back_up = 1, 3
    assert not any(rank.stores(OLD) for rank in ranks)
    assert one_pass(ranks) == one_pass(ranks) == [1, 1]
    for rank in ranks:
        assert {each.rid for each in rank.waiting_queue} == {"first", "second", "third"}
        assert set(rank.tree_cache.ongoing_prefetch) == {"first", "second", "third"}
        assert (rank.running_batch.reqs, rank.max_queued_requests) == ([], 1)
        assert not retraction._is_paused(rank)
    assert new_key(ranks) is None
    assert second.stores(NEW)
    assert [first.storage.batch_exists(each) for each in (OLD, NEW)] == [0, 1]

    assert first.clears()
    assert not first.stores(NEW)
    assert one_pass(ranks) == [2, 2]
    assert first.stores(OLD)
    assert first.storage.batch_exists(NEW) == 0


@pytest.mark.parametrize("cleared", [0, 1], ids=["first", "second"])
def test_ranks_flush_once_for_a_clear_that_only_one_has_heard_of(agent, monkeypatch, cleared):
    store = HashStore()
    monkeypatch.setattr(clears, "group_store", lambda: store)
    monkeypatch.setattr(clears, "_EXCHANGE_EVERY_S", 0)
    with AgentProcess() as other, ExitStack() as stack:
        agents = agent, other
        ranks = [Scheduler(each.control) for each in agents]
        for rank in ranks:
            stack.enter_context(closing(rank.storage))
        for flushes in 1, 2:
            clear(agents[cleared], [ranks[cleared]])
            assert not ranks[cleared].stores(OLD)
            assert [one_pass(ranks) for _ in range(5)][-1] == [flushes, flushes]
            assert all(rank.stores(NEW) for rank in ranks)


@pytest.mark.parametrize("keeps_record", [True, False], ids=["lasting record", "lost record"])
def test_a_restart_of_the_agent_flushes_nothing(address, monkeypatch, tmp_path, keeps_record):
    options = f"--listen={address}", f"--set=state.directory={tmp_path}"
    with ExitStack() as stack:
        with AgentProcess(*options):
            rank = Scheduler(address)
            link = stack.enter_context(closing(rank.storage))._link
            assert rank.stores(OLD)
        if not keeps_record:
            next(tmp_path.rglob("generations.json")).unlink()
        with AgentProcess(*options):
            wait_until(lambda: link.figures.connects > 1 and link.is_up)
            monkeypatch.setattr(generations, "MAX_DOUBT_S", 0)
            assert one_pass([rank]) == [0]
            assert rank.stores(OLD) == keeps_record
            assert one_pass([rank]) == [0 if keeps_record else 1]
            assert rank.stores(NEW)


OBSTACLES = {
    "prefill server": lambda rank: (rank, "disaggregation_mode", Mode.PREFILL),
    "decode server": lambda rank: (rank, "disaggregation_mode", Mode.DECODE),
    "pipeline": lambda _: (PARALLEL, "pp_size", 2),
    "pdmux": lambda rank: (rank, "enable_pdmux", True),
    "diffusion": lambda rank: (rank, "dllm_config", object()),
    "grammar": lambda rank: (rank.grammar_manager, "grammar_queue", ["request"]),
    "beams": lambda rank: (rank.running_batch.reqs[0], "beam_group", object()),
    "embeddings": lambda rank: (rank.running_batch.reqs[0], "input_embeds", [[0.0]]),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
def test_a_server_that_cannot_flush_keeps_new_requests_from_its_old_pages(agent, ranks, obstacle):
    with pytest.MonkeyPatch.context() as patch:
        for rank in ranks:
            patch.setattr(*OBSTACLES[obstacle](rank))
        assert one_pass(ranks) == [0, 0]
        assert all(len(rank.running_batch.reqs) == 2 and not rank.stores(OLD) for rank in ranks)
        keys = [new_key(ranks), new_key(ranks, "ann")]
        assert one_pass(ranks) == [0, 0]
        assert new_key(ranks) == keys[0]
        clear(agent, ranks)
        assert one_pass(ranks) == [0, 0]
        assert len({None, "ann", *keys, new_key(ranks), new_key(ranks, "ann")}) == 6
    assert one_pass(ranks) == [1, 1]
    assert (new_key(ranks), new_key(ranks, "ann")) == (None, "ann")


def test_a_mark_that_arrives_after_a_flush_leaves_no_salt_for_good(ranks, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(PARALLEL, "pp_size", 2)
        late = ranks[0]._poll_timeout_aborts()
    for rank in ranks:
        rank.tree_cache.reset()
        rank.process_input_requests(late)
    assert one_pass(ranks) == one_pass(ranks) == [2, 2]
    assert new_key(ranks) is None


def test_idle_stages_flush_by_sglangs_vote_if_it_has_one(ranks, monkeypatch):
    monkeypatch.setattr(PARALLEL, "pp_size", 2)
    for rank in ranks:
        rank.running_batch.reqs.clear()
        rank._pp_microbatches_drained = lambda: True
    flusher = ranks[0].flush_wrapper
    if not hasattr(flusher, "prepare_pp_probe"):
        assert one_pass(ranks) == [1, 1]
        return
    for _ in range(2):  # a vote that fails is repeated
        assert one_pass(ranks) == [0, 0]
        assert [flusher.prepare_pp_probe(None) for _ in range(2)] == [True, False]
        assert new_key(ranks) is not None


def test_a_paused_server_stays_paused_and_flushes_once_it_is_idle(ranks):
    for rank in ranks:
        rank.pause_generation(AbortReq(mode="in_place"))
    assert one_pass(ranks) == [0, 0]
    for rank in ranks:
        rank.running_batch.reqs.clear()
    assert one_pass(ranks) == [1, 1]
    assert all(retraction._is_paused(rank) and rank.stores(NEW) for rank in ranks)


def test_a_server_whose_transfers_hang_serves_on_and_tries_again_later(ranks, monkeypatch):
    monkeypatch.setattr(retraction, "_MOST_POLLS", 2)
    for rank in ranks:
        rank.tree_cache.polls_to_back_up = 3
    assert one_pass(ranks) == one_pass(ranks) == [0, 0]
    assert not any(retraction._is_paused(rank) or rank.stores(OLD) for rank in ranks)
    assert new_key(ranks) is not None
    ranks[0].storage._flushes._next_retraction_s = time.monotonic()
    assert one_pass(ranks) == [1, 1]


def test_a_clear_without_the_permission_reports_failure_and_keeps_the_pages(tmp_path):
    with SecuredAgent(tmp_path) as agent:
        extra = {**PATIENT, "tenant": "ann", "driver": {"tls_directory": str(tmp_path / "ann")}}
        server = Scheduler(agent.control, extra)
        with closing(server.storage) as storage:
            assert server.stores(OLD)
            assert not server.clears()
            with pytest.raises(PermissionDeniedError, match="administer"):
                storage.clear()
            assert storage.batch_exists(OLD) == 1
