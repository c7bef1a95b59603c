"""A pytest plugin that writes the reason for each deselected case into the JUnit report."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import pytest

_REASONS = pytest.StashKey[list[str]]()


def pytest_deselected(items: Sequence[pytest.Item]) -> None:
    for item in items:
        reason = "not selected"
        if item.config.option.markexpr == "not slow" and item.get_closest_marker("slow"):
            reason = "each starts engines of its own; run without --quick"
        item.config.stash.setdefault(_REASONS, []).append(reason)


@pytest.fixture(scope="session", autouse=True)
def report_deselected(
    pytestconfig: pytest.Config, record_testsuite_property: Callable[[str, str], None]
) -> None:
    for reason in pytestconfig.stash.get(_REASONS, []):
        record_testsuite_property("deselected", reason)
