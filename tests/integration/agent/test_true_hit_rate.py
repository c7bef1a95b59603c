"""The hit rate is the retrieved part of the lacked blocks, wherever it is shown."""

import json
import re
from urllib.request import Request, urlopen

import numpy as np
import pytest

from host_driver.integrations.agent_link import AgentLink
from kvlane.capsule import Mark
from kvlane.limits import MAX_KEYS_PER_CAPSULE
from kvlane.namespace import Namespace
from tests.support.agent.metrics_page import scrape
from tests.support.agent.replays import recording, status_of
from tests.support.agent_process import AgentProcess
from tests.support.blocks import random_keys
from tests.support.cluster.clusters import cluster_of
from tests.support.waiting import wait_until

STORED = 600
KEYS = random_keys(3 * MAX_KEYS_PER_CAPSULE)


@pytest.fixture
def agent():
    with AgentProcess("--capacity=16MiB", "--metrics=127.0.0.1:0") as running:
        yield running


@pytest.fixture
def connect():
    links = []

    def new_link(agent, name="engine"):
        links.append(AgentLink(agent.control, Namespace(name=name), deadline_ms=60_000))
        return links[-1]

    yield new_link
    for link in links:
        link.close()


def filled(link):
    assert link.store(KEYS[:STORED], np.ones((STORED, 64), np.uint8)).all()
    return link


def retrieve(link, keys):
    link.call(lambda dpu: dpu.retrieve(keys, np.empty((len(keys), 64), np.uint8)), None)


def require_rate(agent, retrieved, lacked):
    """Compare status, metrics, dashboard and curve, once the reports have arrived."""
    wait_until(lambda: status_of(agent)["traffic"]["keys_lacked"] >= lacked)
    status, page = status_of(agent), scrape(agent.metrics)
    for name, count in ("retrieved", retrieved), ("lacked", lacked):
        assert status["traffic"][f"keys_{name}"] == count
        metric = f"kvlane_{name}_blocks_total"
        assert sum(page.value(metric, namespace=n["name"]) for n in status["namespaces"]) == count
    rate = retrieved / lacked
    assert status["hit_rate"] == rate
    browser = {"Accept": "text/html,application/xhtml+xml"}
    with urlopen(Request(f"http://{agent.metrics}/", headers=browser)) as answer:
        text = " ".join(re.sub("<[^>]*>", " ", answer.read().decode()).split())
    assert f"hit rate {rate:.1%}" in text
    assert status["hit_curve"]["hit_rates"]["1"] == pytest.approx(rate)
    assert sum(status["hit_curve"]["misses"].values()) == pytest.approx(1 - rate)
    return status["hit_curve"]


def test_a_request_counts_once_whatever_its_lookups(agent, connect):
    link = filled(connect(agent))
    for _ in range(3):
        assert link.match_chains([KEYS[100:2100]], Mark.TENTATIVE).tolist() == [STORED - 100]
        assert link.match_chains([KEYS[:100]], Mark.REFRESH).tolist() == [100]
    assert status_of(agent)["hit_rate"] is None
    link.report_lack(KEYS[100:2100], Mark.LACK)
    retrieve(link, KEYS[100:400])
    misses = require_rate(agent, 300, 2000)["misses"]
    assert (misses["not_loaded"], misses["never_seen"]) == pytest.approx((0.1, 0.75))


@pytest.mark.slow
def test_blocks_that_are_only_found_are_no_hits_at_any_capacity(agent, connect):
    link = filled(connect(agent))
    for _ in range(2):
        link.call(lambda dpu: dpu.match(KEYS[:STORED]), None)
    assert set(require_rate(agent, 0, 2 * STORED)["hit_rates"].values()) == {0}


@pytest.mark.slow
@pytest.mark.parametrize("length", [MAX_KEYS_PER_CAPSULE, MAX_KEYS_PER_CAPSULE + 1, len(KEYS)])
def test_a_long_chain_counts_whole_after_its_first_miss(agent, connect, length):
    link = filled(connect(agent))
    retrieve(link, KEYS[: link.call(lambda dpu: dpu.match(KEYS[:length]), 0)])
    require_rate(agent, STORED, length)


@pytest.mark.slow
def test_a_host_that_only_retrieves_counts_beside_one_that_declines(agent, connect):
    filled(connect(agent)).report_lack(KEYS[:1200], Mark.LACK)
    retrieve(filled(connect(agent, "retriever")), KEYS[:800])
    require_rate(agent, STORED, 2000)


@pytest.mark.slow
def test_ranks_with_equal_blocks_count_each_and_are_recorded_once(agent, connect, tmp_path):
    ranks = filled(connect(agent)), connect(agent)
    with recording(agent, tmp_path / "trace.jsonl"):
        ranks[0].match_chains([KEYS[:100]], Mark.REFRESH)
        ranks[0].match_chains([KEYS[100:2600]], Mark.TENTATIVE)
        for link, mark in zip(ranks, (Mark.LACK, Mark.SHARED_LACK), strict=True):
            link.report_lack(KEYS[100:2600], mark)
            retrieve(link, KEYS[100:STORED])
        require_rate(agent, 1000, 5000)
    (line,) = (tmp_path / "trace.jsonl").read_text().splitlines()
    assert len(set(json.loads(line)["hash_ids"])) == 2500


@pytest.mark.slow
def test_blocks_of_another_node_count_where_they_are_retrieved(connect):
    with cluster_of(2, "--capacity=16MiB") as cluster:
        holder, asked = cluster.agents
        filled(connect(holder))
        link = connect(asked)
        wait_until(lambda: link.match_chains([KEYS[:1000]], Mark.TENTATIVE)[0] == STORED)
        link.report_lack(KEYS[:1000], Mark.LACK)
        retrieve(link, KEYS[:STORED])
        wait_until(lambda: status_of(asked)["traffic"]["keys_looked_up"] == 1000)
        assert status_of(asked)["hit_rate"] == STORED / 1000
        assert status_of(holder)["hit_rate"] is None
