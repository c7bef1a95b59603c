"""Held: a host's calls reach the blocks of all agents of a cluster."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest

import host_driver
from host_driver import KeyStatus
from host_driver.cluster_events import ClusterEvents
from kvlane_tools.cluster.local import LocalCluster
from tests.support.agent.event_endpoints import Endpoints
from tests.support.agent.metrics_page import scrape
from tests.support.cluster.clusters import (
    BLOCK_BYTES,
    SLOTS,
    cluster_of,
    command,
    host_of,
    keys_of,
    retrieved,
    shared,
    store,
)
from tests.support.ports import held_address
from tests.support.waiting import wait_until

KINDS = {
    "mirrored": (),
    "placed": (shared(mirror_members=0, directory_replicas=1), "--set=cluster.max_peer_sessions=1"),
}


@pytest.fixture(scope="module", params=KINDS)
def cluster(request: pytest.FixtureRequest) -> Iterator[LocalCluster]:
    with cluster_of(3, "--metrics=127.0.0.1:0", *KINDS[request.param]) as running:
        yield running


@pytest.mark.slow
def test_a_prefix_is_found_over_all_agents_and_fetched_once(cluster: LocalCluster) -> None:
    keys, (first, second, third) = keys_of(1, 100), cluster.agents
    with host_of(first) as one, host_of(second) as two, host_of(third) as dpu:
        store(one, keys[:45])
        store(dpu, keys[45:50])
        store(two, keys[50:90])
        store(one, keys[95:])
        cluster.settle()
        held = [not 90 <= position < 95 for position in range(100)]
        before = third.figures()["fetched_blocks_total"]
        assert dpu.match(keys) == 90
        assert dpu.exist(keys).tolist() == held
        with ThreadPoolExecutor(4) as threads:
            assert list(threads.map(retrieved, [dpu] * 8, [keys] * 8)) == [held] * 8
    assert scrape(third.metrics).value("kvlane_cluster_fetched_blocks_total") == before + 90


@pytest.mark.slow
def test_parts_short_buffers_and_repeated_keys_work_as_on_one_agent(cluster: LocalCluster) -> None:
    keys = keys_of(2, 3)
    with host_of(cluster.agents[0]) as one, host_of(cluster.agents[1]) as dpu:
        one.store(keys, [bytes(range(200))] * 3)
        cluster.settle()
        part, twice = bytearray(4), [bytearray(200), bytearray(200)]
        assert dpu.retrieve(keys[:1], [part], offset=100).ok.all()
        assert dpu.retrieve(keys[1:2], [bytearray(9)]).statuses == [KeyStatus.BAD_LENGTH]
        assert dpu.retrieve(keys[[2, 2]], twice).ok.all()
    assert (part, twice) == (bytes(range(100, 104)), [bytes(range(200))] * 2)


@pytest.mark.slow
def test_a_delete_removes_every_copy(cluster: LocalCluster) -> None:
    keys, (first, second, third) = keys_of(3, 3), cluster.agents
    name = keys[0].tobytes().hex()
    with host_of(first) as one, host_of(second) as two, host_of(third) as dpu:
        store(one, keys[:2])
        store(two, keys[:1])
        cluster.settle()
        holders = command(third, "where", name, "--json")["holders"]
        assert holders == sorted([first.address, second.address])
        assert dpu.delete(keys).tolist() == [KeyStatus.OK, KeyStatus.OK, KeyStatus.NOT_FOUND]
        assert not any(host.exist(keys).any() for host in (one, two, dpu))
    assert "none" in command(third, "where", name, exit_code=1)


@pytest.mark.slow
def test_a_copy_is_evicted_like_any_block(cluster: LocalCluster) -> None:
    keys, (first, second, _) = keys_of(4, 1), cluster.agents
    with host_of(first) as one, host_of(second) as dpu:
        store(one, keys)
        for step, copies in (
            (lambda: retrieved(dpu, keys), 2),
            (lambda: store(dpu, keys_of(5, SLOTS)), 1),
        ):
            cluster.settle()
            step()
            cluster.settle()
            assert len(command(first, "where", keys.tobytes().hex(), "--json")["holders"]) == copies


@pytest.mark.slow
def test_operators_see_the_cluster(cluster: LocalCluster) -> None:
    agent = cluster.agents[0]
    members = command(agent, "members", "--json")["members"]
    assert {(m["address"], m["control"]) for m in members} == {
        (each.address, each.control) for each in cluster.agents
    }
    assert all(each.address in command(agent, "members") for each in cluster.agents)
    assert "1, sealing with epoch 1" in command(agent, "status")
    assert "from the agent's file; copies: 1" in command(agent, "status")
    assert command(agent, "status", "--json")["settings"]["call_timeout_ms"] == 20_000
    assert "64 digits" in command(agent, "where", "abc", exit_code=2)


def test_a_host_takes_the_first_agent_that_answers(cluster: LocalCluster) -> None:
    with held_address() as closed:
        with host_driver.connect_sync(f"{closed}, {cluster.agents[1].control}") as dpu:
            assert dpu.match(keys_of(6, 1)) == 0
        with pytest.raises(host_driver.errors.AgentUnreachableError, match="no agent takes"):
            host_driver.connect_sync(f"{closed},{closed}")


@pytest.mark.slow
def test_blocks_in_files_are_fetched_and_deleted_for_hosts_on_pcie(tmp_path: Path) -> None:
    files = (f"--nvme={tmp_path}", "--nvme-capacity=64MiB", "--nvme-segment=8MiB")
    keys = keys_of(7, 3 * SLOTS)
    with cluster_of(1, "--link=pcie", "--policy=w_tinylfu") as cluster:
        holder = cluster.add(*files, "--policy=lru")
        with host_of(holder, "pcie") as one, host_of(cluster.agents[0], "pcie") as dpu:
            for part in np.split(keys, 24):
                store(one, part, persistent=True)
            cluster.settle()
            assert dpu.match(keys) == len(keys)
            assert all(all(retrieved(dpu, part)) for part in np.split(keys, 24))
            assert one.stats().device_counters["nvme_promoted"] > 0
            assert not dpu.delete(keys[::2]).any()
            store(dpu, own := keys_of(8, 1))
            assert not one.delete(np.concatenate([keys[1::2], own])).any()
            assert not one.exist(keys).any()
            assert dpu.stats().store.blocks == 0


@pytest.mark.slow
def test_fetched_blocks_do_not_evict_each_other_before_they_are_served() -> None:
    keys = keys_of(10, 2 * SLOTS)
    with cluster_of(2) as cluster, host_of(cluster.add("--policy=w_tinylfu")) as dpu:
        for start, agent in enumerate(cluster.agents[:2]):
            with host_of(agent) as holder:
                store(holder, keys[start::2].copy())
        store(dpu, warm := keys_of(11, SLOTS))
        assert all(retrieved(dpu, warm) + retrieved(dpu, warm))
        cluster.settle()
        with ThreadPoolExecutor(8) as threads:
            came = threads.map(retrieved, [dpu] * 8, np.split(keys, 8))
            assert [sum(each) for each in came] == [SLOTS // 4] * 8
        wait_until(lambda: dpu.stats().store.pinned == 0)


@pytest.mark.slow
def test_a_newcomer_gets_a_share_and_a_draining_agent_hands_over_all(tmp_path: Path) -> None:
    keys = keys_of(9, 2048)
    with cluster_of(1, f"--capacity={len(keys) * BLOCK_BYTES}") as cluster:
        (old,) = cluster.agents
        with host_of(old) as dpu:
            store(dpu, keys)
        new = cluster.add("--set=cluster.seeds=[]", *Endpoints(tmp_path).options)
        assert command(new, "join", old.address, "--json") == {"reached": [old.address]}
        wait_until(lambda: new.figures()["held_blocks"] > 0)
        drained = command(old, "drain", "--json")
        assert (drained["handed_blocks"], drained["left_blocks"]) == (len(keys), 0)
        with closing(ClusterEvents(old.control)) as events:
            old.process.terminate()
            assert old.process.wait() == 0
            chain = [key.tobytes() for key in keys]
            wait_until(lambda: events.update() or events.match(chain) == {new.control: len(keys)})
        wait_until(lambda: new.figures()["left_members"] == 1)
        with host_of(new) as dpu:
            assert all(retrieved(dpu, keys))
        assert "no other node" in command(new, "drain", exit_code=2)
