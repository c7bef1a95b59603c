"""Hosts' bytes are counted before a pipeline, and the tiers' bytes after it."""

import numpy as np
import pytest

from host_driver import KeyStatus, Namespace, connect_sync
from tests.support.agent.metrics_page import scrape
from tests.support.agent.replays import replay, status_of
from tests.support.agent_process import AgentProcess
from tests.support.blocks import random_keys
from tests.support.html_page import PageReader
from tests.support.offload.pipelines import AES, KeyPlace

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=["zstd", AES, f"lz4,{AES}", "crc32c"])
def agent(request, tmp_path_factory):
    keys = KeyPlace(tmp_path_factory.mktemp("keys"))
    options = "--metrics=127.0.0.1:0", f"--set=offload.pipeline={request.param}"
    with AgentProcess("--capacity=32MiB", *options, *keys.agent_options) as running:
        yield running


@pytest.mark.parametrize("unit_bytes", [1000, 300_000], ids=["short", "long"])
def test_hosts_move_plain_bytes_and_tiers_hold_frames(agent, unit_bytes):
    name, keys = f"of {unit_bytes}", random_keys(3, seed=unit_bytes)
    blocks = [np.ones(units * unit_bytes, np.uint8) for units in (1, 3, 2)]
    with connect_sync(agent.control, namespace=Namespace(name=name)) as dpu:
        before = dpu.stats()
        assert dpu.store(keys, blocks).ok.all()
        assert (dpu.store(keys, blocks).statuses == KeyStatus.EXISTS).all()
        assert dpu.retrieve(keys, blocks).ok.all()
        too_short = dpu.retrieve(keys, [each[:-1] for each in blocks])
        assert (too_short.statuses == KeyStatus.BAD_LENGTH).all()
        after = dpu.stats()
    page, plain = scrape(agent.metrics), 6 * unit_bytes
    for way in "stored", "retrieved":
        assert page.value("kvlane_host_bytes_total", namespace=name, direction=way) == plain
    assert after.traffic.stored_bytes - before.traffic.stored_bytes == plain
    encoded = after.device_counters["offload_encoded_bytes"]
    assert page.value("kvlane_tier_bytes", tier="memory") == encoded
    assert encoded != status_of(agent)["device_counters"]["offload_plain_bytes"]


def test_a_replays_report_has_its_tiers(agent, tmp_path):
    report = tmp_path / "report.html"
    said = replay(agent, "--requests=10", f"--metrics={agent.metrics}", f"--report={report}")
    moved = {way: sum(each) for way, each in said["tiers"]["groups"]["host_bytes"].items()}
    assert moved == {"stored": said["bytes_stored"], "retrieved": said["bytes_retrieved"]}
    assert "Tiers" in PageReader(report.read_text()).headings
