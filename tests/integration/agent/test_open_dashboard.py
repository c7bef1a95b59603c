"""The dashboard stays true in a browser that is left open."""

import re
import signal

import numpy as np
import pytest

import host_driver
from tests.support.agent_process import AgentProcess
from tests.support.blocks import random_keys
from tests.support.browser import browser_tab
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

METRICS = "--metrics=127.0.0.1:0"
MARKUP = '<img src=x onerror="window.ran=1"><script>window.ran=1</script>'
TIME = "#notice + .note"


@pytest.fixture
def tab(tmp_path):
    with browser_tab(tmp_path) as opened:
        yield opened


def connect(agent, name="chat"):
    namespace = host_driver.Namespace(name=name, block_tokens=16)
    return host_driver.connect_sync(agent.control, namespace=namespace)


def save_160_tokens(dpu):
    dpu.store(keys := random_keys(10), blocks := np.ones((10, 64), np.uint8))
    dpu.retrieve(keys, blocks)


def await_text(tab, text):
    wait_until(lambda: text in tab.text())


def test_the_page_reports_a_stopped_agent_and_follows_its_restart(tab, address):
    with AgentProcess(f"--metrics={address}") as agent:
        with connect(agent) as dpu:
            save_160_tokens(dpu)
        tab.open(f"http://{address}/")
        tab.value("window.isFirstLoad = true")
        assert agent.end()[0] == 0
    await_text(tab, "The agent does not answer")
    assert "tokens saved 160" in tab.text()
    assert tab.value("document.title") == f"No answer: kvlane agent at {address}"
    with AgentProcess(f"--metrics={address}"):
        await_text(tab, "tokens saved 0")
        assert (tab.text("#notice"), tab.value("window.isFirstLoad")) == ("", True)
        assert tab.value("document.title") == f"kvlane agent at {address}"
        assert "Namespaces" not in tab.text()


def test_the_page_reports_a_frozen_agent_and_the_time_of_its_figures(tab):
    with AgentProcess(METRICS) as agent:
        tab.open(f"http://{agent.metrics}/")
        agent.process.send_signal(signal.SIGSTOP)
        await_text(tab, "The agent does not answer")
        frozen_at = tab.text(TIME)
        assert re.match(r"Figures of [-\d]{10} [:\d]{8} UTC", frozen_at)
        agent.process.send_signal(signal.SIGCONT)
        wait_until(lambda: not tab.text("#notice"))
        assert tab.text(TIME) > frozen_at


def test_an_update_keeps_scroll_position_focus_and_opened_parts(tab):
    state = "[part.open, document.activeElement == summary, summary.getBoundingClientRect().top]"
    with AgentProcess(METRICS, "--set=tenants.absent={share: 0.1}") as agent:
        tab.open(f"http://{agent.metrics}/", height=400)
        tab.value("""part = document.querySelector('details'); summary = part.firstChild;
            summary.click(); summary.focus(); summary.scrollIntoView()""")
        before = tab.value(state)
        assert (before[:2], "Conditions" in tab.text()) == ([True, True], False)
        with connect(agent) as dpu:
            save_160_tokens(dpu)
            await_text(tab, "tokens saved 160")
            await_text(tab, "Conditions")  # a new section above the reader
            assert tab.value(state) == [True, True, pytest.approx(before[2], abs=1)]


def test_an_update_keeps_names_as_text_and_asks_only_the_agent(tab):
    with AgentProcess(METRICS) as agent:
        tab.open(url := f"http://{agent.metrics}/")
        with connect(agent, MARKUP):
            await_text(tab, MARKUP)
        assert tab.value("[document.images.length, document.scripts.length]") == [0, 1]
        assert {each["request"]["url"] for each in tab.told("Network.requestWillBeSent")} == {url}
        assert tab.told("Runtime.exceptionThrown") == []
        tab.value(f"document.body.insertAdjacentHTML('beforeend', {MARKUP!r})")
        wait_until(lambda: tab.value("1") and "inline event handler" in str(tab.events))
        assert tab.value("window.ran") is None


def test_the_hit_rate_has_the_time_axis_of_the_throughput_and_a_gap_for_idle_time(tab):
    charts = "[...document.querySelectorAll('figure > svg')].slice(-2)"
    rates = "[...document.querySelector('details').querySelectorAll('td + td')]"

    def await_rates(pattern):
        wait_until(
            lambda: re.search(pattern, "".join(tab.value(f"{rates}.map(e => e.textContent)")))
        )

    with AgentProcess(METRICS) as agent, connect(agent) as dpu:
        tab.open(f"http://{agent.metrics}/")
        for pattern in "%--", "%-+100.0%-":
            save_160_tokens(dpu)
            await_rates(pattern)
        ticks = "[...e.querySelectorAll('[text-anchor=middle]')].map(each => each.outerHTML)"
        of_hits, of_throughput = tab.value(f"{charts}.map(e => {ticks})")
        assert (of_hits, len(of_hits) > 2) == (of_throughput, True)
        assert tab.value(f"{charts}[0].querySelectorAll('polyline').length") == 2


def test_a_phone_shows_every_cell_beside_a_long_name(tab):
    name = "n" * 128
    with (
        AgentProcess(METRICS, f"--set=tenants.{name}={{share: 0.5, stored_bytes: 1GiB}}") as agent,
        connect(agent, name) as dpu,
    ):
        for _ in range(30):
            save_160_tokens(dpu)
        tab.open(f"http://{agent.metrics}/", width=360)
        tab.value("document.querySelectorAll('details').forEach(each => each.open = true)")
        edges = "[...document.querySelectorAll('td')].map(e => e.getBoundingClientRect().right)"
        assert 0 < min(tab.value(edges)) < max(tab.value(edges)) <= 360
        assert tab.value("document.documentElement.scrollWidth") <= 360
        label = "getComputedStyle(document.querySelector('.stacked td + td'), '::before').content"
        assert tab.value(label) == '"used"'
