"""The benchmark of fairness and encryption, at a small size."""

from __future__ import annotations

import pytest

from tests.studies.features import security


@pytest.mark.slow
def test_every_ratio_is_measured_and_has_its_target() -> None:
    size = security.SecuritySize(seconds=0.02, least_calls=3, batches=1, repeat=1, connects=1)
    report = security.run(1, lambda _: None, "pcie", size)
    assert all(row.ratio and row.ratio > 0 for row in report.results)
    assert "security-p99-4KiB-pcie" in {row.name for row in report.results}
    assert {row.name: (row.target, row.better.value) for row in report.results if row.target} == {
        "security-equal-tenants-pcie": (0.9, "higher"),
        "security-unequal-depths-pcie": (0.9, "higher"),
        "security-flood-beside-4KiB-pcie": (0.5, "higher"),
        "security-psp-udp": (0.8, "higher"),
        "security-connect-tls": (2, "lower"),
    }
