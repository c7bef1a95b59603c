"""``kvlane doctor`` tests the engines of emulated cards, and notices planted differences."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from emulator.devices.config import FabricConfig
from emulator.ibverbs.server import DeviceServer
from tests.support import programs
from tests.support.rdma.planted_cards import PLANTS
from tests.support.rdma.verbs_checks import require_headers
from tests.support.repository import ROOT

DOCTOR = ["-m", "kvlane_tools.command_line.main", "doctor", "--json"]
SIGNATURES = "CRC32, CRC32C, CRC64, T10-DIF, T10-DIF/IP"
EQUAL = f"mlx5_0 equals software in 30 trials: AES-XTS, {SIGNATURES}"
FAULTS = {
    "no cipher": "row F with units of 512, out of memory: 1,5",
    "swapped keys": "row F with units of 512, into memory: 1,5",
    "no first tweak": "row F with units of 512",
    "half a tweak": "row F with units of 512",
    "one order": "row H with CRC64",
    "last byte": "1 of 12,288 bytes differ, the first at 12,287",
    "wrong CRC": "CRC32 in memory with seed 0, out of memory: a right field is reported as wrong",
    "no seed": "CRC32 in memory with seed ones",
    "no check": "CRC32: a wrong guard is not reported",
    "false alarm": "a right field is reported as wrong",
    "hang": "row F with units of 512: no completion within 0 s, which has ended the test",
}
OPEN_POINTS = {
    "inverted seeds": ["a seed is inverted (CRC32, CRC32C, CRC64); on the emulator it is the"],
    "swapped values": [f"the actual value of an error is the stored guard ({SIGNATURES});"],
    "reversed values": ["is the computed guard, read as little-endian (CRC32, CRC32C);"],
    "offset of data": [f"the offset of an error counts only data ({SIGNATURES});"],
    "first tweak": ["begins inside a memory key takes the first tweak; on the emulator it takes"],
    "other status": [
        f"{mistake} ends with LOC_QP_OP_ERR; on the emulator it ends with LOC_PROT_ERR"
        for mistake in ("without crypto settings", "a wrong key tag", "an invalid length")
    ],
    "hang at a wrong tag": ["a wrong key tag has no completion within 0 s"],
}
LIMITS = {
    "single units": [("ok", "in 25 trials: AES-XTS"), ("note", "row J and later"), ("ok", "6 op")],
    "only CRC32": [("ok", "in 7 trials: AES-XTS, CRC32"), ("ok", "7 open points")],
    "failed self-tests": [("ok", EQUAL), ("ok", "7 open points"), ("warning", "the code 0x4")],
    "refused key": [("ok", "in 20 trials: CRC32"), ("note", "more (it is refused)"), ("ok", "4 o")],
    "no DEVX": [("note", "mlx5_0 is not tested: it is refused")],
    "no loopback": [("note", "fails even without engines")],
}


def run_on(words, **settings):
    """Return a Python program's JSON, and the emulator's findings about it."""
    require_headers()
    with DeviceServer(FabricConfig(**settings)) as server:
        variables = server.environment(programs.environment())
        command = [sys.executable, *words]
        done = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True)
    assert done.stdout, done.stderr[-3000:]
    return json.loads(done.stdout), server.findings.texts()


def rows_of(findings):
    return [(each["level"], each["found"]) for each in findings if each["check"] == "engines"]


def test_the_engines_of_a_bluefield_equal_software_and_the_run_has_no_finding():
    findings, mistakes = run_on(DOCTOR, like="bluefield-3")
    agrees = "mlx5_0 decides 4 open points of its manual as the emulator does"
    assert (rows_of(findings), mistakes) == ([("ok", EQUAL), ("ok", agrees)], [])


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{"sanitize": True}, {"link_layer": "infiniband"}], ids=str)
def test_the_engines_pass_under_the_sanitizer_and_on_infiniband(settings):
    findings, mistakes = run_on(DOCTOR, like="bluefield-3", **settings)
    assert (rows_of(findings)[0], mistakes) == (("ok", EQUAL), [])


@pytest.mark.slow
@pytest.mark.parametrize(("like", "name"), [("soft-roce", "kvlane0"), ("connectx", "mlx5_0")])
def test_a_device_without_engines_takes_one_line(like, name):
    findings, mistakes = run_on(DOCTOR, like=like)
    assert (rows_of(findings), mistakes) == ([("ok", f"{name} has none")], [])


@pytest.mark.slow
def test_each_named_card_with_wrapped_keys_has_its_signatures_tested(tmp_path):
    settings = tmp_path / "agent.yaml"
    settings.write_text("device: {verbs: ibverbs, options: {device: 'mlx5_1,mlx5_0'}}")
    words = [*DOCTOR, f"--config={settings}"]
    findings, mistakes = run_on(words, like="bluefield-3", key_import="wrapped", devices=2)
    rows = [
        row
        for name in ("mlx5_1", "mlx5_0")
        for row in (
            ("ok", f"{name} equals software in 20 trials: {SIGNATURES}"),
            ("note", f"not tested on {name}: AES-XTS, since the card takes only wrapped keys"),
            ("ok", f"{name} decides 3 open points of its manual as the emulator does"),
        )
    ]
    assert (rows_of(findings), mistakes) == (rows, [])


@pytest.fixture(scope="module")
def planted():
    told, _ = run_on(["-m", "tests.support.rdma.planted_cards", *PLANTS], like="bluefield-3")
    return {plant: rows_of(findings) for plant, findings in told.items()}


def assert_rows(rows, wanted):
    assert [level for level, _ in rows] == [level for level, _ in wanted], rows
    for (_, found), (_, part) in zip(rows, wanted, strict=True):
        assert part in found


def test_every_plant_has_a_verdict():
    assert sorted(["none", *FAULTS, *OPEN_POINTS, *LIMITS]) == sorted(PLANTS)


@pytest.mark.slow
def test_the_emulator_decides_each_open_point_as_doctor_says(planted):
    assert_rows(planted["none"], [("ok", EQUAL), ("ok", "decides 7 open points")])


@pytest.mark.slow
@pytest.mark.parametrize("plant", FAULTS)
def test_a_wrong_engine_is_a_problem(planted, plant):
    assert_rows(planted[plant][:1], [("problem", FAULTS[plant])])
    assert "ok" not in dict(planted[plant])


@pytest.mark.slow
@pytest.mark.parametrize("plant", OPEN_POINTS)
def test_another_decision_of_an_open_point_is_a_note(planted, plant):
    assert_rows(planted[plant], [("ok", EQUAL), *(("note", part) for part in OPEN_POINTS[plant])])


@pytest.mark.slow
@pytest.mark.parametrize("plant", LIMITS)
def test_a_card_with_limits_is_tested_as_far_as_it_goes(planted, plant):
    assert_rows(planted[plant], LIMITS[plant])


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["", "@post_send:5", "@post_send:20", "@post_send:50"])
def test_a_spoiled_block_is_a_problem_in_each_step(moment):
    findings, _ = run_on(DOCTOR, like="bluefield-3", faults=f"bad_block{moment}")
    assert rows_of(findings)[0][0] == "problem"
