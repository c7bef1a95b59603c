"""Debian's RDMA programs run unmodified between two device servers."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from tests.c_programs.running import INSTALL, both_directions, version_of
from tests.c_programs.table import GIB, ROWS, ProgramEnding, ProgramRow
from tests.support.requirements import lacking

pytestmark = pytest.mark.slow

_QUICK = {row.name: row for row in ROWS if row.is_quick}


def _installed(name: str) -> ProgramRow:
    row = _QUICK[name]
    if not version_of(row.package):
        lacking(f"{row.package} is not installed; {INSTALL} --quick")
    return row


@pytest.mark.parametrize("sanitizes", [False, True])
@pytest.mark.parametrize("name", _QUICK)
def test_program_ends_as_expected_in_both_directions(
    name: str, sanitizes: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    # With -R, a server listens anew between its phases, which a busy machine may delay.
    monkeypatch.setattr("emulator.ibverbs.cm_endpoint._LISTENER_GRACE_S", 10.0)
    row = replace(_installed(name), sanitizes=sanitizes)
    for run in list(both_directions(row)):
        assert run.ending in row.expected, run.output


@pytest.mark.parametrize(
    "change",
    [
        {"to_server_bytes": GIB},
        {"to_client_bytes": GIB},
        {"prints": "another text"},
        {"server": "-d absent"},
        {"client": "-d absent"},
    ],
    ids=lambda change: next(iter(change)),
)
def test_control_a_wrong_run_fails(change: dict[str, Any]) -> None:
    row = replace(_installed("ibv_rc_pingpong"), **change)
    assert {run.ending for run in both_directions(row)} == {ProgramEnding.FAILS}


def test_control_perftest_fails_between_two_partitions() -> None:
    row = _installed("ib_write_bw --sl=3 --pkey_index=1, InfiniBand")
    ends = {"server": f"--pkey_index=1 {row.server}", "client": f"--pkey_index=2 {row.client}"}
    row = replace(row, command=row.command.removesuffix(" --pkey_index=1"), **ends)
    run = next(both_directions(row))
    assert run.ending is ProgramEnding.FAILS
    assert "Failed status 12" in run.output  # IBV_WC_RETRY_EXC_ERR
