"""A browser gets a page at the metrics port, and scrapers get the metrics."""

import urllib.request

import numpy as np
import pytest

import host_driver
from dpu_agent.base.conditions import REMEDIES
from host_driver import Namespace
from tests.support.agent.metrics_page import scrape
from tests.support.agent.replays import replay
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.agent_process import AgentProcess
from tests.support.blocks import random_keys
from tests.support.browser import count_colours, screenshot
from tests.support.cluster.clusters import cluster_of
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
    return " ".join(PageReader(get(agent)[0]).text.split())


@pytest.fixture(scope="module")
def busy():
    """An agent with traffic, a session whose name is markup, and a condition."""
    options = "--capacity=4MiB", METRICS, "--set=tenants.absent={share: 0.1}"
    with AgentProcess(*options) as agent:
        replay(agent, "--requests=200")
        namespace = Namespace(name=MARKUP, model="a secret model")
        with host_driver.connect_sync(agent.control, namespace=namespace) as agent.dpu:
            wait_until(lambda: agent.dpu.stats().conditions)
            yield agent


def test_the_page_has_all_parts_and_names_stay_text(busy):
    html, headers = get(busy)
    page, text = PageReader(html), text_of(busy)
    parts = "Conditions", "Hit rate", "Throughput", "Hit rate by capacity", "Tiers", "Tenants"
    assert {*parts, "Sessions"} <= set(page.headings)
    assert (page.fetched, {"script", "img", "form"} & set(page.tags)) == ([], set())
    assert "default-src 'none'" in headers["Content-Security-Policy"]
    stats = busy.dpu.stats()
    assert f"prefill tokens saved {512 * stats.traffic.keys_retrieved:,}" in text
    assert f"hit rate {stats.traffic.keys_retrieved / stats.traffic.keys_lacked:.1%}" in text
    assert f"{MARKUP} {busy.dpu.transport} 1" in text
    assert REMEDIES["tenant_unmatched"] in text
    assert "a secret model" not in text
    assert "the latest namespace" not in text, "a condition's cause is for administrators"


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
def test_a_secured_agents_page_names_no_identity_or_file(tmp_path):
    with SecuredAgent(tmp_path, METRICS) as agent, agent.connect("ann", "annex"):
        text = text_of(agent)
    assert "annex" in text
    assert not any(each in text for each in ("spiffe", str(tmp_path), "127.0.0.1"))


@pytest.mark.slow
def test_a_members_page_counts_the_members():
    with cluster_of(2, METRICS) as cluster:
        assert "Nodes alive 2 suspect 0" in text_of(cluster.agents[0])
