"""The perftest benchmark runs both of its sides."""

from __future__ import annotations

import shutil

import pytest

from tests.studies.nic import perftest
from tests.support.rdma.verbs_checks import require_headers
from tests.support.requirements import lacking


@pytest.mark.slow
def test_each_program_gets_a_ratio_and_only_the_cipher_a_target() -> None:
    require_headers()
    if not shutil.which("ib_write_bw"):
        lacking("install perftest")
    report = perftest.run(1, lambda _: None, messages=200, seconds=0.2)
    sanitized = (f"ib_{operation}_bw-sanitized" for operation in ("write", "read", "send"))
    names = [*perftest.PROGRAMS, "word-copies", *sanitized, "ib_write_bw-aes-xts"]
    assert [row.name for row in report.results] == [f"perftest-{name}" for name in names]
    assert all(row.ratio > 0 for row in report.results)
    assert [row.target for row in report.results] == [None] * (len(names) - 1) + [0.7]
