"""A browser gets a page at the metrics port, and scrapers get the metrics."""

import json
import re
import urllib.request
from contextlib import ExitStack

import numpy as np
import pytest

import host_driver
from dpu_agent.base.conditions import REMEDIES
from host_driver import Namespace
from kvlane.errors import ConfigError, OverQuotaError
from tests.support.agent.metrics_page import scrape
from tests.support.agent.replays import kvlane, replay, status_of
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.agent_process import AgentProcess
from tests.support.blocks import random_keys
from tests.support.browser import count_colours, screenshot
from tests.support.cluster.clusters import cluster_of
from tests.support.conversations.chats import heard, host, say
from tests.support.html_page import PageReader
from tests.support.waiting import wait_until

METRICS = "--metrics=127.0.0.1:0"
BROWSER = "text/html,application/xhtml+xml,application/xml;q=0.9,*/*;q=0.8"
MARKUP = '<script>alert(1)</script><img src="x">&amp;'
RED, BLUE = (0xC4, 0x16, 0x1C), (0x00, 0x72, 0xB2)


def get(agent, accept=BROWSER, path="/"):
    request = urllib.request.Request(f"http://{agent.metrics}{path}", headers={"Accept": accept})
    with urllib.request.urlopen(request, timeout=60) as response:
        return response.read().decode(), response.headers


def text_of(agent):
    html = re.sub("(?s)</?code>|<head>.*</head>", "", get(agent)[0])
    return " ".join(PageReader(html).text.split())


def use(agent, namespace, lengths):
    """Store blocks of these lengths, and retrieve them."""
    config = host_driver.DriverConfig(staging_bytes=1 << 20, queue_depth=4)
    with host_driver.connect_sync(agent.control, namespace=namespace, config=config) as dpu:
        keys, blocks = random_keys(len(lengths)), [bytearray(each) for each in lengths]
        dpu.store(keys, blocks)
        assert dpu.retrieve(keys, blocks).ok.all()


def saved_tokens(agent):
    samples = scrape(agent.metrics).samples
    return sum(value for (name, _), value in samples.items() if name == "kvlane_saved_tokens_total")


@pytest.fixture(scope="module")
def busy():
    """An agent with traffic, a session whose name is markup, and a condition."""
    options = "--capacity=4MiB", METRICS, "--set=tenants.absent={share: 0.1}"
    with AgentProcess(*options) as agent:
        agent.tokens = replay(agent, "--requests=200")["tokens"]["saved"]
        namespace = Namespace(name=MARKUP, model="a secret model")
        with host_driver.connect_sync(agent.control, namespace=namespace) as agent.dpu:
            wait_until(
                lambda: "<script>" in agent.dpu.stats().conditions.get("tenant_unmatched", "")
            )
            yield agent


def test_the_page_has_all_parts_and_names_stay_text(busy):
    html, headers = get(busy)
    page, text = PageReader(html), text_of(busy)
    parts = "Conditions", "Hit rate", "Throughput", "Hit rate by capacity", "Tiers", "Tenants"
    assert {*parts, "Hosts", "Namespaces"} <= set(page.headings)
    assert (page.fetched, {"img", "form"} & set(page.tags)) == ([], set())
    assert page.tags.count("script") == 1
    assert f"kvlane agent at {busy.metrics}" in page.headings
    assert "default-src 'none'; script-src 'sha256-" in headers["Content-Security-Policy"]
    stats = busy.dpu.stats()
    assert f"prefill tokens saved {busy.tokens:,} " in text
    assert f"hit rate {stats.traffic.keys_retrieved / stats.traffic.keys_lacked:.1%}" in text
    assert f"{MARKUP} {busy.dpu.transport} 1" in text
    assert stats.conditions["tenant_unmatched"].replace("`", "") in text
    assert "a secret model" not in text
    assert "(all without a share) memory" in text


@pytest.mark.parametrize(
    ("accept", "path"),
    [("*/*", "/"), ("text/html, image/gif, */*; q=.2", "/"), (BROWSER, "/metrics"), ("", "/x")],
)
def test_scrapers_get_the_metrics_at_any_path(busy, accept, path):
    assert "\nkvlane_sessions 1.0\n" in get(busy, accept, path)[0]


@pytest.mark.slow
def test_chromium_shows_the_condition_and_the_charts(busy, tmp_path):
    pixels = screenshot(f"http://{busy.metrics}/", tmp_path / "page.png", (1200, 2000))
    red, blue = count_colours(pixels, (RED, BLUE))
    assert (red > 1000, blue > 500) == (True, True)


@pytest.mark.slow
def test_saved_tokens_count_each_prompt_once_or_not_at_all():
    plain = {"block_tokens": 16, "block_bytes": 64, "engine_key_format": "engine"}
    namespaces = {
        Namespace(name="rank 0", tensor_size=2, **plain): 80,
        Namespace(name="rank 1", tensor_size=2, tensor_rank=1, **plain): 80,
        Namespace(name="hybrid", group="window", **plain): None,
        Namespace(name="heads", layout="HND/by head", **plain): None,
        Namespace(name="parts", **plain | {"block_bytes": 0}): None,
    }
    with AgentProcess(METRICS) as agent:
        assert "too little traffic" in text_of(agent)
        for namespace in namespaces:
            with host_driver.connect_sync(agent.control, namespace=namespace) as dpu:
                dpu.store(keys := random_keys(10), blocks := np.ones((10, 64), np.uint8))
                dpu.retrieve(keys, blocks)
        samples = scrape(agent.metrics).samples
    for namespace, tokens in namespaces.items():
        labels = frozenset({"namespace": namespace.name}.items())
        assert samples.get(("kvlane_saved_tokens_total", labels)) == tokens


@pytest.mark.slow
def test_the_headline_counts_the_tokens_of_more_than_64_namespaces():
    sizes = [16 << number % 3 for number in range(72)]
    with AgentProcess(METRICS) as agent:
        for number, tokens in enumerate(sizes):
            use(agent, Namespace(name=f"n{number}", block_tokens=tokens), [64])
        assert saved_tokens(agent) == sum(sizes)
        assert status_of(agent)["traffic"]["keys_retrieved"] == len(sizes)
        text = text_of(agent)
    assert f"prefill tokens saved {sum(sizes):,} hit rate 100.0% retrieved 4.5 KiB" in text
    assert f"(all further namespaces) {sum(sizes[64:]):,} 100.0% " in text


@pytest.mark.slow
def test_a_conversations_short_blocks_save_only_their_tokens():
    with AgentProcess(METRICS) as agent, host(agent) as dpu:
        chat = dpu.conversation("a")
        for seed, count in enumerate((35, 1, 2)):
            say(chat, seed, count)
        assert len(heard(chat)) == len(heard(dpu.conversation("a"))) == 38
        assert "prefill tokens saved 76 " in text_of(agent)


@pytest.mark.slow
def test_a_replays_short_last_blocks_save_only_their_tokens(tmp_path):
    requests = [
        {"timestamp": n, "input_length": 600, "output_length": 1, "hash_ids": [n % 10, 10 + n % 10]}
        for n in range(100)
    ]
    (trace := tmp_path / "trace.jsonl").write_text("\n".join(map(json.dumps, requests)))
    with AgentProcess(METRICS) as agent:
        assert replay(agent, trace)["tokens"]["saved"] == saved_tokens(agent) == 54_000
        assert "prefill tokens saved 54,000 " in text_of(agent)


@pytest.mark.slow
def test_only_the_hosts_of_a_padded_namespace_count_its_tokens():
    with AgentProcess(METRICS) as agent:
        for name, layout in ("padded", "/padded"), ("whole", ""):
            use(agent, namespace := Namespace(name=name, layout=layout, block_tokens=512), [64, 64])
            with host_driver.connect_sync(agent.control, namespace=namespace) as dpu:
                dpu.report_saved_tokens(600)
                with pytest.raises(ConfigError, match="tokens is -1"):
                    dpu.report_saved_tokens(-1)
        assert saved_tokens(agent) == 600 + 1024
        use(agent, Namespace(name="unknown"), [64])
        assert "prefill tokens saved at least 1,624 " in text_of(agent)


@pytest.mark.slow
def test_misses_that_a_quota_causes_are_not_admitted():
    with (
        AgentProcess(METRICS, "--set=tenants.full={stored_bytes: 64KiB}") as agent,
        host_driver.connect_sync(agent.control, namespace=Namespace(name="full")) as dpu,
    ):
        prompt, blocks = random_keys(16), np.ones((16, 4096), np.uint8)
        dpu.store(random_keys(16, seed=2), blocks)
        for _ in range(100):
            assert dpu.match(prompt) == 0
            with pytest.raises(OverQuotaError):
                dpu.store(prompt, blocks)
        told = kvlane("status", agent.control).output
        text = text_of(agent)
    assert "1.0% new or forgotten, 0.0% evicted, 0.0% deleted, 99.0% not admitted" in " ".join(
        told.split()
    )
    assert "new or forgotten 1.0%" in text
    assert "not admitted 99.0% A quota" in text


@pytest.mark.slow
def test_tenants_show_their_quotas_and_hosts_their_addresses():
    quotas = "--set=tenants.team={stored_bytes: 1MiB, gb_per_s: 2.5, in_flight: 4}"
    with AgentProcess(METRICS, quotas) as agent, ExitStack() as hosts:
        for _ in range(9):
            dpu = host_driver.connect_sync(agent.control, namespace=Namespace(name="team/a"))
            hosts.enter_context(dpu)
        dpu.store(random_keys(2), np.ones((2, 4096), np.uint8))
        text, transport = text_of(agent), dpu.transport
        listed = {"address": "127.0.0.1", "transport": transport, "sessions": 9}
        assert status_of(agent)["hosts"] == [listed]
        assert f"127.0.0.1 over {transport}" in kvlane("status", agent.control, "--all").output
        told = " ".join(kvlane("status", agent.control).output.split())
    assert "team: 8.0 KiB of its quota of 1.0 MiB; gb_per_s 2.5, in_flight 4" in told
    assert "team gb_per_s 2.5, in_flight 4, stored_bytes 1.0 MiB 8.0 KiB" in text
    assert f"127.0.0.1 {transport} 9" in text
    assert "without a share" not in text


@pytest.mark.slow
def test_a_secured_agents_page_has_only_what_its_metrics_have(tmp_path):
    quota = "--set=tenants.idle={stored_bytes: 7MiB}"
    with SecuredAgent(tmp_path, METRICS, quota) as agent, agent.connect("ann", "annex") as ann:
        wait_until(lambda: ann.stats().conditions)
        text = text_of(agent).replace(agent.metrics, "")
        with agent.client("root") as root:
            assert [each.address for each in root.stats().hosts] == ["127.0.0.1"]
            assert not ann.stats().hosts
    assert "annex" in text
    assert "only kvlane status shows quotas" in text
    assert REMEDIES["tenant_unmatched"].replace("`", "") in text
    assert not any(each in text for each in ("spiffe", str(tmp_path), "127.0.0.1", "7.0 MiB"))


@pytest.mark.slow
def test_a_members_page_counts_the_members_and_its_own_hosts_tokens():
    with cluster_of(2, METRICS) as cluster:
        assert "Nodes alive 2 suspect 0" in text_of(cluster.agents[0])
        namespace, keys, blocks = Namespace(block_tokens=16), random_keys(4), np.ones((4, 64), "u1")
        holder, asked = cluster.agents
        with host_driver.connect_sync(holder.control, namespace=namespace) as dpu:
            dpu.store(keys, blocks)
        with host_driver.connect_sync(asked.control, namespace=namespace) as dpu:
            wait_until(lambda: dpu.match(keys) == 4)
            assert dpu.retrieve(keys, blocks).ok.all()
        rate = status_of(asked)["hit_rate"]
        assert f"tokens saved 64 hit rate {rate:.1%}" in text_of(asked)
        assert "tokens saved 0 hit rate -" in text_of(holder)
