"""The benchmark of durability runs at a small size."""

import pytest

from tests.studies.storage import durability


@pytest.mark.slow
def test_all_rows_are_measured():
    results = durability.run(1, lambda _: None, blocks=16).results
    assert [each.target for each in results if each.ratio > 0 and each.target] == [
        *(0.85, 0.45, 0.5, 0.6, 0.6, 2, 2)
    ]
