"""The benchmark of packing measures real agents, and finds them full."""

from __future__ import annotations

import pytest

from tests.studies.storage import packing


@pytest.mark.slow
def test_small_agents_are_mostly_full_in_every_mix():
    report = packing.run(1, lambda _: None, capacity_bytes=128 << 20, requests=200)
    ratios = {each.name.removeprefix("packing-"): each.ratio for each in report.results}
    for mix in ("one-size", "two-sizes", "random-sizes"):
        assert 0.88 < ratios[mix] <= 1, mix
    assert 1 - 1 / 13 - 5 / 64 < ratios["new-model"] <= 1, "the slack and one block stay free"
    assert ratios["int4"] > 3.5
    assert ratios["hits"] > 0.9
