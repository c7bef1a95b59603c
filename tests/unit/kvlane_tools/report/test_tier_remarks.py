"""The remarks that reports make about tiers."""

from __future__ import annotations

from kvlane_tools.report.tier_remarks import lost_blocks


def test_each_tier_that_lost_blocks_is_named_and_no_other() -> None:
    counters = {"memory_dropped": 0, "nvme_dropped": 2837, "nvme_demoted": 4825}
    (remark,) = lost_blocks(counters)
    assert remark.startswith(
        "The agent lost 2,837 blocks, counting all hosts, on the way to the SSD"
    )
    assert lost_blocks({}) == []
