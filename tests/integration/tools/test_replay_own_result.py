"""A replay's report tells its own result, also of an agent that others use or have used."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

import host_driver
from host_driver import DriverConfig
from kvlane.keys import adopted_key
from kvlane_tools.command_line import replay as command
from kvlane_tools.replay.report import WHOLE_AGENT
from kvlane_tools.replay.runner import ReplayOptions
from kvlane_tools.replay.workload import Workload
from tests.support.agent.replays import BLOCK_BYTES, kvlane, replay
from tests.support.agent_process import AgentProcess
from tests.support.browser import browser_tab
from tests.support.html_page import PageReader

pytestmark = pytest.mark.slow

NAMESPACE = command.ReplayJob(
    Workload(None, 1, 1), "", ReplayOptions(BLOCK_BYTES), DriverConfig()
).namespace


@pytest.fixture
def agent():
    with AgentProcess("--capacity=16MiB", "--metrics=127.0.0.1:0") as running:
        yield running


@pytest.fixture
def trace(tmp_path):
    """Three requests for nine blocks, of which an empty cache hits five."""
    path = tmp_path / "trace.jsonl"
    request = {"timestamp": 0, "input_length": 1536, "output_length": 1}
    chains = [1, 2, 3], [1, 2, 4], [1, 2, 3]
    path.write_text("\n".join(json.dumps(request | {"hash_ids": each}) for each in chains))
    return path


@pytest.fixture
def report(tmp_path):
    return tmp_path / "report.html"


def printed(agent, *words, exit_code=0):
    sizes = f"--target={agent.control}", f"--block-bytes={BLOCK_BYTES}"
    return kvlane("replay", *words, *sizes, exit_code=exit_code)


def store_junk(dpu, *blocks):
    keys = [adopted_key(dpu.root_key, block.to_bytes(8, "little")) for block in blocks]
    assert dpu.store(keys, [b"x" * BLOCK_BYTES] * len(keys)).ok.all()
    return keys


def replay_beside(agent, namespace, monkeypatch, *words):
    """Replay while another host matches two keys after each request."""
    with host_driver.connect_sync(agent.control, namespace=namespace) as dpu:
        keys = store_junk(dpu, 100, 101)
        run = command.ReplayJob.run
        monkeypatch.setattr(
            command.ReplayJob, "run", lambda job, _: run(job, lambda _: dpu.match(keys))
        )
        return replay(agent, *words, f"--metrics={agent.metrics}")


def test_wrong_blocks_are_the_first_line(agent, trace, report):
    with host_driver.connect_sync(agent.control, namespace=NAMESPACE) as dpu:
        store_junk(dpu, 1)
    done = printed(agent, trace, f"--report={report}", exit_code=1)
    assert done.output.splitlines()[0] == "3 of 6 retrieved blocks came back with wrong bytes."
    page = PageReader(report.read_text())
    assert page.headings[0] == "3 wrong blocks in the replay: trace.jsonl"
    assert page.text.index("came back with wrong bytes") < page.text.index("hit rate")
    assert "came back right" not in page.text + done.output

    done = printed(agent, trace, "--json", exit_code=1)
    fault = "3 of 9 retrieved blocks came back with wrong bytes."
    assert next(iter(json.loads(done.stdout).items())) == ("fault", fault)
    assert done.stderr.splitlines()[0] == fault


def test_hits_by_tier_omit_another_namespace(agent, trace, report, monkeypatch):
    other = replace(NAMESPACE, name="another")
    said = replay_beside(agent, other, monkeypatch, trace, f"--report={report}")
    assert sum(said["tiers"]["groups"]["hits"]["dram"]) == said["blocks_hit"] == 5
    assert sum(said["tiers"]["blocks_asked"]) == said["blocks_asked"] == 9
    assert said["remarks"] == []
    own, _, shared = PageReader(report.read_text()).text.partition(WHOLE_AGENT)
    assert "memory 5 55.56%" in own
    assert "blocks evicted" in shared
    assert "blocks evicted" not in own
    assert "blocks_evicted" in said["of_whole_agent"]


def test_hits_by_tier_are_left_out_if_the_namespace_is_shared(agent, trace, report, monkeypatch):
    said = replay_beside(agent, NAMESPACE, monkeypatch, trace, f"--report={report}")
    assert said["blocks_hit"] == 5
    assert not {"hits", "host_bytes"} & set(said["tiers"]["groups"])
    page = PageReader(report.read_text())
    assert "Hits by tier and bytes over time are left out" in page.text
    assert "Hits per tier over time" not in page.headings


def test_hits_by_tier_stay_for_prompts_of_several_commands(agent, trace):
    request = {"timestamp": 0, "input_length": 1500 * 512, "output_length": 1}
    trace.write_text(2 * (json.dumps(request | {"hash_ids": list(range(1500))}) + "\n"))
    said = replay(agent, trace, f"--metrics={agent.metrics}")
    assert sum(said["tiers"]["groups"]["hits"]["dram"]) == 1500


def test_hits_from_an_earlier_run_are_explained(agent, trace, report):
    first, second = replay(agent, trace), replay(agent, trace)
    assert (first["earlier_hits"], second["earlier_hits"], second["hit_rate"]) == (0, 4, 1)
    done = printed(agent, trace, f"--report={report}")
    for text in (done.stdout, PageReader(report.read_text()).text):
        assert "an earlier or concurrent replay, which account for 4 of 9 hits" in text


def test_bytes_moved_include_retrieved_bytes(agent, trace, report):
    printed(agent, trace, f"--report={report}", f"--metrics=http://{agent.metrics}/")
    text = PageReader(report.read_text()).text
    assert "retrieved 20.0 KiB stored 16.0 KiB" in text
    assert "retrieved" in text.partition("Bytes moved over time")[2].partition("Commands")[0]
    assert "earlier" not in text.partition("This run")[0]


def test_one_request_is_singular(agent, trace, report):
    done = printed(agent, trace, "--requests=1", f"--report={report}")
    assert "Ran: 1 request of" in done.stdout
    assert "(1 command)" in done.stdout
    assert "always in flight" not in done.stdout
    assert "1 request for 3 blocks" in PageReader(report.read_text()).text


def test_metrics_at_the_control_port_are_refused_in_words(agent, trace):
    done = printed(agent, trace, f"--metrics={agent.control}", exit_code=2)
    assert "another service has that port; give --metrics the address" in done.stderr
    assert "\\x" not in done.stderr
    assert done.stderr.strip().isprintable()


def test_a_phone_shows_every_cell_of_the_report(agent, trace, report, tmp_path):
    long_named = trace.rename(trace.with_stem("n" * 128))
    printed(agent, long_named, f"--metrics={agent.metrics}", f"--report={report}")
    with browser_tab(tmp_path) as tab:
        tab.open(report.as_uri(), width=360)
        tab.value("document.querySelectorAll('details').forEach(each => each.open = true)")
        edges = "[...document.querySelectorAll('td')].map(e => e.getBoundingClientRect().right)"
        assert 0 < min(tab.value(edges)) < max(tab.value(edges)) <= 360
        assert tab.value("document.documentElement.scrollWidth") <= 360
