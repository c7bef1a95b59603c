"""The benchmark of SSD hits, at a small size."""

import pytest

from kvlane_tools.bench import ssd
from kvlane_tools.bench.peers import fio
from kvlane_tools.bench.peers.interface import PeerUnavailableError


@pytest.mark.slow
def test_the_rates_and_the_flood_are_reported_without_fio(monkeypatch):
    def absent(name, needs):
        raise PeerUnavailableError(f"no {name}; {needs}")

    monkeypatch.setattr(fio, "find_program", absent)
    report = ssd.run(1, lambda _: None, ssd.SsdSize(128 << 20, 4 << 20, 0.2))
    names = ["ssd-retrieve-64KiB", "ssd-retrieve-2MiB", "ssd-p99", "ssd-flood"]
    assert [result.name for result in report.results] == names
    assert all(result.value > 0 for result in report.results)
    assert list(report.missing) == ["fio"]
