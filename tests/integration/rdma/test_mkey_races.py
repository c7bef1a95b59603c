"""The sanitizer and the faults reach the memory behind an mkey."""

import os
import subprocess

import pytest

from emulator.devices.config import FabricConfig
from emulator.ibverbs.server import DeviceServer
from tests.support.rdma.races import WRONG_DATA
from tests.support.rdma.verbs_checks import build_program
from tests.support.repository import ROOT


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    folder = tmp_path_factory.mktemp("mkey_races")
    return build_program("mkey_races", folder, "-D_GNU_SOURCE", "-rdynamic", "-lmlx5", "-ldl")


def run(program, check, **settings):
    with DeviceServer(FabricConfig(like="bluefield-3", **settings)) as server:
        variables = server.environment(os.environ)
        done = subprocess.run([program, check], env=variables, capture_output=True, text=True)
    return done, [each["kind"] for each in server.findings.as_mapping()["findings"]]


@pytest.mark.parametrize(
    ("check", "kinds"),
    [
        ("changed", ["changed_buffer"]),
        *(
            pytest.param(check, kinds, marks=pytest.mark.slow)
            for check, kinds in {
                "changed_beyond": [],
                "unfenced": ["missing_fence"],
                "fenced": [],
                "freed": ["freed_buffer"],
            }.items()
        ),
    ],
)
def test_a_race_behind_an_mkey_is_reported_and_its_twin_is_not(program, check, kinds):
    done, found = run(program, check, sanitize=True)
    assert (done.returncode, found) == (0, kinds), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("sanitize", [False, True])
def test_an_early_read_behind_an_mkey_gets_wrong_bytes(program, sanitize):
    done, found = run(program, "early", sanitize=sanitize)
    assert (done.returncode, found) == (WRONG_DATA if sanitize else 0, []), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("faults", "errors"), [("", "00"), ("bad_block", "10"), ("bad_block@post_send:5", "01")]
)
def test_a_fault_spoils_one_signed_block(program, faults, errors):
    done, found = run(program, "spoiled", faults=faults)
    assert (done.returncode, done.stdout, found) == (0, errors, []), done.stderr


@pytest.mark.slow
def test_the_example_of_the_manual_encrypts(tmp_path):
    page = (ROOT / "docs/reference/memory-keys.md").read_text()
    (tmp_path / "example.c").write_text(page.partition("```c\n")[2].partition("```")[0])
    flags = "-D_GNU_SOURCE", f'-DEXAMPLE="{tmp_path}/example.c"', "-rdynamic", "-lmlx5", "-ldl"
    done, found = run(build_program("mkey_races", tmp_path, *flags), "example")
    assert (done.returncode, found) == (0, []), done.stderr
