"""docs/reference/counters.md has exactly the counters that the tiers of a real agent report."""

import re

from dpu_agent.tiers.counters import TIER_COUNTERS
from tests.support.backup.backups import disks, running
from tests.support.conversations.chats import stats
from tests.support.repository import ROOT


def reported(prefix, *options):
    with running(*options) as agent:
        names = stats(agent).device_counters
    return sorted(name.removeprefix(prefix) for name in names if name.startswith(prefix))


def test_the_page_lists_the_counters_of_the_ssd_tier(tmp_path):
    page = (ROOT / "docs/reference/counters.md").read_text()
    listed = re.findall(r"^\| `nvme_(\w+)` \|", page, re.M)
    options = *disks(tmp_path / "files", count=3, parity=1), "--set=nvme.drive_writes_per_day=1"
    assert reported("nvme_", *options) == sorted(listed)


def test_main_memory_below_hbm_has_the_counters_of_a_lower_tier():
    assert reported("memory_", "--set=hbm.capacity_bytes=1MiB") == sorted(TIER_COUNTERS)
