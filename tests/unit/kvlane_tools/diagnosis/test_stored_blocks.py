"""``kvlane doctor`` foretells a start that lacks room for the stored blocks, and writes nothing."""

from contextlib import closing
from types import SimpleNamespace

import pytest

from dpu_agent.config import AgentConfig, StoreConfig
from dpu_agent.segments.layout import EntryFlags
from dpu_agent.segments.requests import Record
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.tiers.ssd.nvme import log_config_of
from kvlane.base.settings.agent_settings import NvmeConfig
from kvlane_tools.diagnosis.findings import PROBLEM, WARNING
from kvlane_tools.diagnosis.start import check_start
from tests.support.storage.segment_blocks import Memory, append, key_of

pytestmark = pytest.mark.slow

BLOCK_BYTES = 16 << 10


def nvme_of(folder, blocks):
    return NvmeConfig(str(folder), blocks * BLOCK_BYTES, segment_bytes=256 << 10)


def findings(folder, blocks, block_bytes=BLOCK_BYTES):
    config = AgentConfig(store=StoreConfig(1 << 20, block_bytes), nvme=nvme_of(folder, blocks))
    found = check_start(SimpleNamespace(config=config, agent_runs=False))
    return [(each.level, each.remedy) for each in found if each.check == "stored blocks"]


@pytest.fixture
def folder(tmp_path):
    """An SSD directory with 100 persistent and 100 cached blocks, open as in a running agent."""
    memory = Memory(BLOCK_BYTES)
    one = memory.record(0, 1, BLOCK_BYTES)
    flags = [EntryFlags.PERSISTENT] * 100 + [0] * 100
    records = [
        Record(key_of(number), one.address, one.length, one.checksum, flags=each)
        for number, each in enumerate(flags)
    ]
    with closing(SegmentLog.open(log_config_of(nvme_of(tmp_path, 400), BLOCK_BYTES))) as log:
        append(log, records)
        yield tmp_path


@pytest.mark.parametrize(
    ("blocks", "block_bytes", "level", "remedy"),
    [
        (64, BLOCK_BYTES, PROBLEM, "set nvme.capacity_bytes to"),
        (400, 4096, PROBLEM, f"set store.block_bytes to {BLOCK_BYTES}"),
        (128, BLOCK_BYTES, WARNING, "check that setting"),
    ],
)
def test_smaller_settings_are_named(folder, blocks, block_bytes, level, remedy):
    before = {path: path.read_bytes() for path in folder.glob("segment-*")}
    ((found_level, found_remedy),) = findings(folder, blocks, block_bytes)
    assert (found_level, found_remedy[: len(remedy)]) == (level, remedy)
    assert {path: path.read_bytes() for path in folder.glob("segment-*")} == before


def test_the_former_settings_have_no_finding(folder):
    assert findings(folder, 400) == []


def test_a_waiting_consent_is_named(folder):
    (folder / "accept-loss").touch()
    assert findings(folder, 64) == [(WARNING, "remove it, unless you mean that")]
