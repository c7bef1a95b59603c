"""The bench of scale: its sparse log is a real one, and each figure has its target."""

from contextlib import closing

import pytest

from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.segment_log import SegmentLog
from tests.studies.storage import scale
from tests.studies.storage.sparse_log import SparseLog, keys_of


def test_a_sparse_log_has_its_keys_and_passes_a_scrub(tmp_path):
    (sparse := SparseLog(4096, 600)).write(folder := tmp_path / "log", 2)
    config = SegmentLogConfig((folder,), 8 * sparse.segment_bytes, sparse.segment_bytes, 4096)
    with closing(SegmentLog.open(config)) as log:
        keys = b"".join(each.key for each in log.records())
        counts = log.scrub(lambda *_: None)
    assert keys == keys_of(0, 600).tobytes() + keys_of(1, 600).tobytes()
    assert counts["checked_bytes"] > 1200 * 4096
    assert counts["damaged_blocks"] == counts["damaged_pages"] == 0


@pytest.mark.slow
def test_each_figure_has_a_target_and_a_restart_keeps_the_hits():
    results = scale.run(1, lambda _: None, [2000], [10, 20]).results
    assert [each.target is not None for each in results] == [True] * 13
    assert (results[-1].name, results[-1].met) == ("scale-restart-hits", True)
