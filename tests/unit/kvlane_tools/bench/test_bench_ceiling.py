"""The real agent serves from memory without the GIL, as the meters of the benchmark show."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest
from click.testing import CliRunner

from kvlane.kernels.jit import JIT_ENABLED
from kvlane_tools.bench.ceiling import study
from kvlane_tools.command_line.main import main
from tests.support.rdma.verbs_checks import require_headers

pytestmark = pytest.mark.skipif(not JIT_ENABLED, reason="plain Python always holds the GIL")
SMALL = study.Size(untouched_bytes=128 << 20, memory_bytes=128 << 20, round_ns=200_000_000)
SMALL_TIER = replace(
    SMALL, memory_bytes=64 << 20, tier_bytes=384 << 20, segment_bytes=0, directories=2
)
KIB_64 = 64 << 10


@pytest.fixture(autouse=True)
def compiler():
    require_headers()


def rows_of(path):
    found = study.measure(path, KIB_64, 3, SMALL_TIER if "SSD" in path else SMALL)
    assert found.failed == []
    of_ssd = ["MATCH, RETRIEVE", "STORE, fresh"] * ("SSD" in path)
    assert [row.command for row in found.rows] == ["RETRIEVE", *of_ssd, "STORE"]
    return found.rows


def test_a_command_from_memory_takes_no_gil():
    for row in rows_of(study.MEMORY):
        assert round(row.takes) == 0, row
        assert row.serial_us["store's lock"] > 0
        assert row.gb_per_s == pytest.approx(16 * KIB_64 / max(row.serial_us.values()) / 1000)


@pytest.mark.slow
def test_an_encrypted_command_takes_no_gil():
    for row in rows_of(study.ENCRYPTED):
        assert round(row.takes) == 0, row


@pytest.mark.slow
@pytest.mark.parametrize("path", [study.SSD, study.BOTH])
def test_a_hit_on_a_full_tier_takes_no_gil_and_the_meter_sees_that_of_demotions(path):
    *hits, fresh, store = rows_of(path)
    assert [round(row.takes) for row in hits] == [0, 0], hits
    assert store.takes >= 1
    assert fresh.reread_blocks < 2 < store.reread_blocks <= 16 / 4
    assert "compaction thread" in store.serial_us
    assert 0 < store.serial_us["GIL"] < store.processor_us


@pytest.mark.slow
@pytest.mark.parametrize("transport", study.RANK_TRANSPORTS)
def test_a_rank_has_a_row_for_saves_and_one_for_loads(transport):
    found = study.measure_rank(transport, 2 << 20, 1, replace(SMALL, prompt_bytes=64 << 20))
    assert found.failed == []
    assert [row.work for row in found.ranks] == ["save", "load"]
    assert f"| {transport} | load | 2 MiB |" in found.as_markdown()


@pytest.mark.slow
def test_failed_commands_fail_their_row_and_the_program(monkeypatch):
    scene_of = study._scene

    def beyond_the_memory(path, block_bytes, rounds, _size, folder):
        scene = scene_of(path, block_bytes, rounds, SMALL, folder)
        return replace(scene, retrieved_bytes=2 * SMALL.memory_bytes)

    monkeypatch.setattr(study, "_scene", beyond_the_memory)
    monkeypatch.setattr(study, "PATHS", [study.MEMORY])
    monkeypatch.setattr(study, "RANK_TRANSPORTS", [])
    monkeypatch.setattr(study, "COMMAND_BLOCKS", {KIB_64: 16})
    result = CliRunner().invoke(main, ["bench", "ceiling", "--rounds=1", "--json"])
    assert result.exit_code == 1
    told = json.loads(result.stdout.splitlines()[-1])
    assert [row["command"] for row in told["rows"]] == ["STORE"]
    assert [each["name"] for each in told["failed"]] == ["memory RETRIEVE 64 KiB"]


def test_each_form_calls_the_result_an_upper_bound():
    row = study.Ceiling("memory", "STORE", KIB_64, 0, 9, {"GIL": 0, "lock": 2}, "lock", 524.29)
    found = study.Ceilings([row])
    for text in found.as_text(), found.as_markdown():
        assert "524.29" in text
        assert "upper bound" in " ".join(text.split())
