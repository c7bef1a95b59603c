"""The benchmark of a full SSD tier, at a small size."""

import pytest

from kvlane_tools.bench.peers.interface import PeerUnavailableError
from tests.studies.peers import fio
from tests.studies.storage import ssd

SMALL = ssd.SsdSize(128 << 20, 4 << 20, 0.2)
SMALLER = ssd.SsdSize(32 << 20, 1 << 20, segments_mib=(2, 4))
OF_A_SIZE = ("store", "store-p99", "store-longest", "readable", "retrieve")
ROWS = {
    **{label: [f"{row}-{label}" for row in OF_A_SIZE] for label in ssd.BLOCKS},
    "flood": ["p99", "flood"],
    "parity": ["readable-parity"],
    "mixed": ["readable-mixed"],
    "segments": ["store-longest-4MiB-segments"],
}


@pytest.mark.slow
@pytest.mark.parametrize("part", ssd.PARTS)
def test_each_part_reports_its_rows_without_fio(monkeypatch, part):
    def absent(name, needs):
        raise PeerUnavailableError(f"no {name}; {needs}")

    monkeypatch.setattr(fio, "find_program", absent)
    size = SMALLER if part in ("64KiB", "parity", "segments") else SMALL
    report = ssd.run(1, lambda _: None, size, [part])
    assert report.failed == []
    assert [result.name for result in report.results] == [f"ssd-{row}" for row in ROWS[part]]
    assert all(result.value > 0 for result in report.results)
    assert all(0.5 < each.ratio < 1 for each in report.results if "readable" in each.name)
    assert list(report.missing) == ["fio"] * (part in ssd.BLOCKS)
