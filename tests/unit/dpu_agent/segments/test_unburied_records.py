"""A cursor lists the deleted records that a crash could bring back."""

import numpy as np

from dpu_agent.segments.entry_list import Life
from dpu_agent.segments.requests import ItemStatus
from dpu_agent.segments.segment_log import SegmentLog
from tests.support.storage.segment_blocks import TIMEOUT_S, key_of
from tests.support.storage.segment_logs import config_for, fill


def unburied_keys(log):
    parts = log.cursor(life=Life.DELETED).rest()
    names = np.concatenate([each.entries["key"] for each in parts])
    return {row.tobytes() for row in names.view(np.uint8).reshape(len(names), 32)}


def test_dropped_records_are_listed_until_they_are_buried(tmp_path):
    log = SegmentLog.open(config_for(tmp_path / "log", segments=40))
    try:
        locations = fill(log)
        numbers = [*range(10), 50, max(locations)]  # all of the first segment among them
        with log._log.lock:
            log._log.mark_deleted([locations[each] for each in numbers])
        assert unburied_keys(log) == set(keys := [*map(key_of, numbers)])
        assert set(log.wait(log.bury(keys), TIMEOUT_S).statuses) == {ItemStatus.OK}
        assert unburied_keys(log) == set()
    finally:
        log.close()
