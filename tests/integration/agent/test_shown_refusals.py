"""Whatever refuses a host shows alike in the status, the metrics, and a browser's dashboard."""

from contextlib import ExitStack, closing

import grpc
import numpy as np
import pytest

import host_driver
from dpu_agent.base.conditions import REMEDIES
from host_driver import Namespace
from host_driver.control import ControlClient
from kvlane import errors
from kvlane.capsule import KeyStatus
from kvlane.control.v1 import control_pb2, control_pb2_grpc
from tests.support.agent.metrics_page import scrape
from tests.support.agent.replays import kvlane, replay, status_of
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.agent_process import AgentProcess
from tests.support.blocks import random_keys
from tests.support.browser import browser_tab
from tests.support.conversations.chats import host, say
from tests.support.waiting import wait_until

METRICS = "--metrics=127.0.0.1:0"
slow = pytest.mark.slow


@pytest.fixture(scope="module")
def tab(tmp_path_factory):
    with browser_tab(tmp_path_factory.mktemp("browser")) as opened:
        yield opened


def connect(agent, name):
    return host_driver.connect_sync(agent.control, namespace=Namespace(name=name, block_tokens=16))


def store(dpu, count, nbytes, **options):
    return dpu.store(random_keys(count), np.ones((count, nbytes), np.uint8), **options)


def screen(agent, *words):
    return " ".join(kvlane("status", agent.control, *words).output.split())


def page(tab, agent, width=1200):
    tab.open("about:blank")
    tab.open(f"http://{agent.metrics}/", width=width)
    return tab.text()


def metric(agent, name, **labels):
    return scrape(agent.metrics).samples.get((f"kvlane_{name}", frozenset(labels.items())))


def cause_of(agent, name, tab=None):
    """Wait for a condition, and check that all views agree on it."""
    wait_until(lambda: name in status_of(agent)["conditions"])
    text = status_of(agent)["conditions"][name]
    assert text.endswith(REMEDIES[name])
    assert f"condition {name}: {text}" in screen(agent)
    assert metric(agent, "condition", condition=name) == 1
    assert metric(agent, "condition_info", condition=name, remedy=REMEDIES[name]) == 1
    assert tab is None or f"{name} {text.replace('`', '')}." in page(tab, agent)
    return text


@pytest.mark.parametrize("in_browser", [False, pytest.param(True, marks=slow)])
def test_long_blocks_name_the_limit_and_its_setting(request, in_browser):
    tab = request.getfixturevalue("tab") if in_browser else None
    with AgentProcess(METRICS, "--block-bytes=64KiB") as agent, connect(agent, "big") as dpu:
        assert store(dpu, 2, 64 << 10).ok.all()
        assert "trouble none" in screen(agent)
        assert (store(dpu, 3, 128 << 10).statuses[2:] == KeyStatus.BAD_LENGTH).all()
        text = cause_of(agent, "blocks_too_long", tab)
        assert "blocks of 'big' that are longer than 64.0 KiB; use shorter blocks, or " in text
        assert status_of(agent)["trouble"]["too_long_stores"] == 1
        assert metric(agent, "too_long_stores_total") == 1


@slow
@pytest.mark.parametrize(
    ("quota", "told"),
    [("stored_bytes: 64KiB", "stored_bytes 64.0 KiB"), ("gb_per_s: 0.000002", "gb_per_s 2e-06")],
)
def test_a_quota_names_its_tenant_and_counts_as_trouble(tab, quota, told):
    with (
        AgentProcess(METRICS, f"--set=tenants.team={{{quota}}}") as agent,
        connect(agent, "team/<b>") as dpu,
    ):
        store(dpu, 16, 4096)
        with pytest.raises(errors.OverQuotaError):
            store(dpu, 17, 4096)
        text = cause_of(agent, "quota_reached", tab)
        assert f"STORE in 'team/<b>' (tenant 'team' has {told})" in text
        assert status_of(agent)["trouble"] == {"quota_refused": 1}
        assert "Trouble counter since the start quota_refused 1 Since" in tab.text()
        assert f"team {told}" in tab.text()
        assert "refused commands: 1" in screen(agent)
        assert metric(agent, "tenant_refused_commands_total", namespace="team") == 1
        title = "getComputedStyle(document.querySelector('.fault strong'), '::first-letter')"
        assert tab.value(f"{title}.textTransform") == "none"


@slow
def test_a_refused_hold_names_its_limit(tab):
    with AgentProcess(METRICS, "--set=tenants.a={held_bytes: 1}") as agent, host(agent, "a") as dpu:
        say(chat := dpu.conversation("chat"), 0, 40)
        with pytest.raises(errors.OverQuotaError):
            chat.hold(60)
        assert "raise its held_bytes" in cause_of(agent, "quota_reached", tab)


@slow
def test_a_persistent_block_without_ssds_names_the_setting(tab):
    with AgentProcess(METRICS) as agent, connect(agent, "a") as dpu:
        assert (store(dpu, 1, 64, persistent=True).statuses == KeyStatus.NOT_PERSISTENT).all()
        assert "nvme.directories is empty" in cause_of(agent, "commands_refused", tab)


@slow
def test_a_host_of_another_version_is_named():
    request = control_pb2.GetCapabilitiesRequest(client_version={"major": 99})
    with AgentProcess(METRICS) as agent, grpc.insecure_channel(agent.control) as channel:
        with pytest.raises(grpc.RpcError):
            control_pb2_grpc.AgentServiceStub(channel).GetCapabilities(request)
        assert "refused the host 127.0.0.1 (" in cause_of(agent, "sessions_refused")


@slow
def test_a_drain_is_a_condition_until_it_is_cancelled(tab):
    with AgentProcess(METRICS) as agent, closing(ControlClient(agent.control)) as control:
        control.drain()
        with pytest.raises(errors.DrainingError):
            connect(agent, "late")
        assert "kvlane cluster drain --cancel" in cause_of(agent, "draining", tab)
        kvlane("cluster", "drain", "--cancel", agent.control)
        assert "trouble none" in screen(agent)
        assert "conditions 0" in page(tab, agent)
        assert "draining" not in agent.end()[2]


@slow
def test_every_tenant_has_a_row_with_its_settings_and_use(tab):
    settings = {
        "weight: 3": "weight 3",
        "pipeline: zstd": "pipeline zstd",
        "max_age_s: 86400": "max_age_s 86400",
        "held_bytes: 1MiB": "held_bytes 1.0 MiB",
        "customer_stored_bytes: 2MiB": "customer_stored_bytes 2.0 MiB",
        "in_flight: 4": "in_flight 4",
        "offload_cores: 0.5": "offload_cores 0.5",
        "gb_per_s: 2.5": "gb_per_s 2.5",
        "share: 0.25": "share 0.25",
    }
    options = [f"--set=tenants.t{n}={{{each}}}" for n, each in enumerate(settings)]
    with AgentProcess(METRICS, *options) as agent:
        for count, name in enumerate(["t7/a", "t7/b", "t77"], 1):
            with connect(agent, name) as dpu:
                store(dpu, count, 4096)  # one of them is new
        text, told = page(tab, agent), screen(agent, "--all")
        for n, shown in enumerate(settings.values()):
            assert f"t{n} {shown} " in text
            assert shown in told
            assert metric(agent, "tenant_refused_commands_total", namespace=f"t{n}") == 0
        assert "t7 gb_per_s 2.5 - 0 B 8.0 KiB 0 " in text
        assert "t7: gb_per_s 2.5; 8.0 KiB stored, 0 B retrieved" in screen(agent)


@slow
def test_a_secured_page_has_each_tenant_and_the_remedy_but_no_quota(tab, tmp_path):
    quota = "--set=tenants.annex={stored_bytes: 12KiB}"
    with SecuredAgent(tmp_path, METRICS, quota) as agent, agent.connect("ann", "annex") as ann:
        with pytest.raises(errors.OverQuotaError):
            store(ann, 4, 4096)
        wait_until(lambda: "quota_reached" in ann.stats().conditions)
        text = page(tab, agent)
    assert "annex see kvlane status - 0 B 0 B 1" in text
    assert REMEDIES["quota_reached"].replace("`", "") in text
    assert "12.0 KiB" not in text


@slow
def test_namespaces_without_a_row_are_named_and_one_called_other_has_its_own(tab):
    with AgentProcess(METRICS) as agent, ExitStack() as hosts:
        store(hosts.enter_context(connect(agent, "other")), 1, 4096)
        assert "other 0 - 0 B 4.0 KiB" in page(tab, agent)
        assert "further" not in tab.text()
        assert "other 1 - 4.0 KiB 0 B" in screen(agent)
        for number in range(70):
            connect(agent, f"n{number}").close()
        hosts.enter_context(connect(agent, "newest"))
        assert "Connected now, without a row: other, newest." in page(tab, agent)
        assert "(all further namespaces)" in tab.text()
        assert "only its first 64 namespaces have figures" in screen(agent)


@slow
def test_a_replay_is_labelled_until_an_engine_comes_and_then_left_out(tab):
    with AgentProcess(METRICS) as agent:
        saved = replay(agent, "--requests=200")["tokens"]["saved"]
        assert f"Since the start (replay) prefill tokens saved {saved:,} " in page(tab, agent)
        assert "% (replay); hosts needed" in screen(agent)
        assert status_of(agent)["is_replay"]
        with connect(agent, "engine") as dpu:
            store(dpu, 1, 4096)
            assert dpu.match(random_keys(4, seed=9)) == 0
        text = page(tab, agent)
        assert "Since the start prefill tokens saved 0 hit rate 0.0% retrieved 0 B" in text
        assert "These totals leave replays out" in text
        told = screen(agent)
        assert "hit rate 0.0% (without replays); hosts needed 4 blocks and loaded 0" in told
        assert "moved 4.0 KiB stored, 0 B retrieved (without replays)" in told
        assert status_of(agent)["hit_rate"] == 0


@slow
def test_the_hit_curve_forgets_an_earlier_replay_and_ignores_a_later_one():
    def misses():
        return status_of(agent)["hit_curve"]["misses"]

    small = "--capacity=8MiB", "--block-bytes=256KiB"
    with AgentProcess(*small) as agent, connect(agent, "engine") as dpu:
        replay(agent, "--requests=400")
        wait_until(lambda: misses().get("evicted"))
        seeds = iter(range(100, 100_000))

        def has_only_new_misses():
            assert not dpu.exist(random_keys(200, seed=next(seeds))).any()
            return misses().get("never_seen") == 1

        wait_until(has_only_new_misses)
        replay(agent, "--requests=400")
        assert all(has_only_new_misses() for _ in range(5))


@slow
def test_a_phone_has_legible_charts_and_an_empty_one_reaches_100_percent(tab):
    labels = "[...document.querySelectorAll('figure > svg text')]"
    size = "parseFloat(getComputedStyle(e).fontSize) * e.getScreenCTM().a"
    with AgentProcess(METRICS) as agent:
        page(tab, agent, width=360)
        assert "100" in tab.value(f"{labels}.map(e => e.textContent)")
        replay(agent, "--requests=200")
        page(tab, agent, width=360)
        assert min(tab.value(f"{labels}.map(e => {size})")) >= 10
        assert max(tab.value(f"{labels}.map(e => e.getBoundingClientRect().right)")) <= 360
        lines = """uptime = document.querySelector('.facts div:last-child dd');
            uptime.textContent = '59 min 48 s';
            (range = new Range()).selectNodeContents(uptime);
            [range.getClientRects().length, uptime.scrollWidth <= uptime.clientWidth]"""
        assert tab.value(lines) == [1, True]
