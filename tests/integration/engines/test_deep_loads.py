"""Loads with many batches in flight meet TLS, quotas, a full SSD tier, a cluster and a kill."""

import os

import pytest

from host_driver.integrations.vllm.protocol.plan import BlockRun
from host_driver.integrations.vllm.worker.staged_cache import MOST_LOADS
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import cluster_of
from tests.support.engines import small_engine
from tests.support.model.agent_model import Story
from tests.support.model.load_model import COUNT, SAVED, checked_load, deep_rank
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("transport", "link"), [("shm", ["--link=pcie"]), ("tcp", [])])
def test_a_deep_load_passes_tls_a_pipeline_and_a_quota(tmp_path, transport, link):
    quota = "--set=tenants.ann={gb_per_s: 0.002, in_flight: 2}"
    with SecuredAgent(tmp_path, *link, "--set=store.capacity_bytes=4MiB", quota) as agent:
        driver = {"tls_directory": agent.folder / "ann", "pipeline": "zstd"}
        with deep_rank(agent.control, "ann", transports=transport, **driver) as rank:
            rank.save(SAVED)
            assert checked_load(rank) == checked_load(rank) == COUNT


def test_a_quota_that_refuses_batches_ends_a_deep_load_and_keeps_the_session():
    options = "--set=tenants.ann={gb_per_s: 0.001}", "--set=fairness.max_wait_ms=80"
    with AgentProcess(*options) as agent, deep_rank(agent.control, "ann") as rank:
        wait_until(lambda: rank.save(SAVED) or rank.has(SAVED.names).all())
        assert 0 < checked_load(rank) < COUNT
        assert rank.link.figures.connects == 1


def test_a_deep_load_comes_from_a_full_ssd_tier(tmp_path):
    files = f"--set=nvme.directories={tmp_path}", "--set=nvme.capacity_bytes=8MiB"
    with (
        AgentProcess("--capacity=256KiB", "--block-bytes=4KiB", *files) as agent,
        deep_rank(agent.control) as rank,
    ):

        def evicts():
            rank.save(BlockRun("other", [os.urandom(8) for _ in SAVED.names], SAVED.block_ids))
            return rank.link.call(lambda dpu: dpu.stats().device_counters["nvme_evicted"], 0)

        wait_until(evicts)
        rank.save(SAVED)
        assert checked_load(rank) == COUNT
        rank.lose(SAVED.names[100])
        assert checked_load(rank) == 100


def test_a_deep_load_comes_from_another_node_until_that_is_killed():
    with (
        cluster_of(2, "--block-bytes=4KiB", "--capacity=8MiB") as cluster,
        deep_rank(cluster.agents[0].control) as first,
        deep_rank(cluster.agents[1].control) as second,
    ):
        first.save(SAVED)
        wait_until(lambda: checked_load(second) == COUNT)
        second.cache.scatter = killing(second.cache.scatter, cluster.agents[0].process)
        checked_load(second)
        assert second.link.figures.connects == 1


def test_a_deep_load_ends_at_a_kill_and_is_whole_after_the_restart(address):
    with AgentProcess(f"--listen={address}") as agent, deep_rank(address) as rank:
        rank.save(SAVED)
        assert checked_load(rank) == COUNT
        rank.cache.scatter = killing(scatter := rank.cache.scatter, agent.process)
        assert 0 < checked_load(rank) < COUNT
        rank.cache.scatter = scatter
        with AgentProcess(f"--listen={address}"):
            wait_until(lambda: rank.link.figures.connects == 2 and rank.link.is_up)
            rank.save(SAVED)
            assert checked_load(rank) == COUNT


def killing(scatter, process):
    def kill_and_scatter(*arguments):
        process.kill()
        process.wait()
        return scatter(*arguments)

    return kill_and_scatter


def test_the_model_finds_loads_that_share_a_buffer(tmp_path, monkeypatch):
    monkeypatch.setattr(small_engine, "LOAD_BUFFERS", MOST_LOADS - 2)
    monkeypatch.setattr(Story, "_calls", lambda *_: None)  # they take most of the time
    with pytest.raises(AssertionError, match="a load has wrong bytes"):
        Story(seed=0, folder=tmp_path).play(rounds=1, chosen=("kill", "rotate_keys", "stop"))
