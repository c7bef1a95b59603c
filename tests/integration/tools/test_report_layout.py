"""The reports of replays show all their cells and labels in a browser, in plain words."""

import json
import re
from itertools import count

import pytest

from tests.support.agent.replays import kvlane
from tests.support.agent_process import AgentProcess
from tests.support.browser import browser_tab
from tests.support.html_page import PageReader

pytestmark = pytest.mark.slow

VIRTUAL = "--virtual", "--policies=lru", "--scales=1", "--time-unit=ms"
TIERS = "--tier=hbm=2GiB", "--tier=dram=8GiB", "--tier=nvme=100GiB"
CUT_OFF = """[
    ...[...document.querySelectorAll('.scroll')].filter(e => e.scrollWidth > e.clientWidth),
    ...[...document.querySelectorAll('svg text')].filter(e => {
        const own = e.getBoundingClientRect(), frame = e.closest('svg').getBoundingClientRect();
        return own.left < frame.left || own.right > frame.right;
    }),
].map(e => e.textContent.slice(0, 80))"""


def text_of(tmp_path, *words):
    kvlane("replay", *words, f"--report={tmp_path / 'report.html'}")
    return PageReader((tmp_path / "report.html").read_text()).text


def virtual_text(tmp_path, times_ms, *words):
    """Report on prompts of 20 blocks, which come again after 50 others."""
    request = {"input_length": 20 * 512, "output_length": 1}
    chains = (list(range(at % 50 * 20, at % 50 * 20 + 20)) for at in count())
    lines = (request | {"timestamp": each, "hash_ids": next(chains)} for each in times_ms)
    (trace := tmp_path / "trace.jsonl").write_text("\n".join(map(json.dumps, lines)))
    return text_of(tmp_path, trace, *VIRTUAL, *TIERS, *words)


def test_nothing_is_cut_off(tmp_path):
    text = virtual_text(tmp_path, range(0, 300_000, 1000), "--drive-writes-per-day=3")
    assert "against SSD wear" in text
    with browser_tab(tmp_path) as tab:
        for width in 1280, 1024, 768, 360:
            tab.open((tmp_path / "report.html").as_uri(), width=width)
            assert tab.value(CUT_OFF) == [], width


@pytest.mark.parametrize(
    ("times_ms", "unit"),
    [
        ([0], "milliseconds"),
        ([0, 0], "milliseconds"),
        ([0, 1], "milliseconds"),
        ([0, 30_000], "seconds"),
        ([0, 3_600_000], "minutes"),
        ([0, 86_400_000], "hours"),
    ],
)
def test_the_unit_of_time_suits_the_trace(tmp_path, times_ms, unit):
    text = virtual_text(tmp_path, times_ms).partition("This run")[0]
    assert f" {unit} of the trace" in text
    assert not re.search(r"\de[-+]\d", text)


def test_a_report_names_its_agent_and_only_a_known_policy(tmp_path):
    small = "--requests=1", "--block-bytes=4096"
    assert "target: a private emulated agent; policy: memory " in text_of(tmp_path, *small)
    with AgentProcess() as agent:
        text = text_of(tmp_path, *small, f"--target={agent.control}")
    assert f"target: {agent.control}; kvlane: " in text
