"""``like: connectx`` finds the mistakes that a card shows, and the default stays lenient."""

import faulthandler
import os
import re
import shutil
import subprocess
import sys

import pytest

from emulator.devices.config import UNLIMITED, FabricConfig
from emulator.devices.fabric_options import fabric_config
from emulator.ibverbs.server import DeviceServer
from tests.support.programs import environment
from tests.support.rdma.verbs_checks import CHECKS, build_checks, build_program
from tests.support.repository import ROOT

STALE = "stale_region", "WRITE of 8 bytes uses region .* was unmapped after the registration"
CASES = {
    # name: calls that succeed by default, and with the profile; its finding
    "unsignaled": (100, 16, "send_queue_full", "a send queue of 16 .* are unsignaled"),
    "unpolled": (100, 16, None, ""),
    "receives": (31, 16, None, ""),
    "completions": (17, -1, "overrun", "a completion queue of 16 entries has overrun"),
    "memlock": (100, 4, "memlock", "reg_mr would pin 8192 bytes beside 2129920, but --memlock"),
    "munmap": (1, 0, *STALE),
    "mapped_over_target": (1, 0, *STALE),
    "mremap": (2, 1, *STALE),
    "free": (1, 0, *STALE),
    "signaled_in_time": (100, 100, None, ""),
    "flushed": (100, 100, None, ""),
    "reset": (100, 100, None, ""),
    "unmapped_unused": (3, 3, None, ""),
}
MEMLOCK_BYTES = (2 << 20) + 8 * 4096
QUICK = ("unsignaled", "free")
SLOW = pytest.mark.slow
TIME_LIMIT_S = 1800
RUN = [sys.executable, "-m", "host_driver.cli.main", "run"]


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return build_program("strictness", tmp_path_factory.mktemp("strictness"))


def outcome(words, like, memlock_bytes=UNLIMITED, **variables):
    with DeviceServer(FabricConfig(devices=2, like=like, memlock_bytes=memlock_bytes)) as server:
        env = server.environment(os.environ | variables)
        done = subprocess.run(
            words, env=env, stdout=subprocess.PIPE, check=True, timeout=TIME_LIMIT_S
        )
    return int(done.stdout or 0), server.findings.as_mapping()["findings"]


@pytest.mark.parametrize("name", [pytest.param(n, marks=() if n in QUICK else SLOW) for n in CASES])
def test_the_profile_finds_a_mistake_and_no_other(program, name):
    _, succeeded, kind, message = CASES[name]
    memlock_bytes = MEMLOCK_BYTES if name == "memlock" else UNLIMITED
    count, findings = outcome([program, name], "connectx", memlock_bytes)
    assert count == succeeded
    assert [each["kind"] for each in findings] == ([kind] if kind else [])
    assert all(re.match(message, each["first"]) for each in findings)


@SLOW
@pytest.mark.parametrize("name", CASES)
def test_the_default_is_lenient(program, name):
    assert outcome([program, name], "soft-roce")[0] == CASES[name][0]


@SLOW
@pytest.mark.parametrize(
    ("like", "memlock_bytes", "count"),
    [("connectx", UNLIMITED, 100), ("soft-roce", MEMLOCK_BYTES, 4)],
)
def test_only_the_setting_limits_locked_memory(program, like, memlock_bytes, count):
    assert outcome([program, "memlock"], like, memlock_bytes)[0] == count


@SLOW
@pytest.mark.rdma_devices(like="connectx", memlock_bytes="2080KiB")
def test_the_marker_limits_locked_memory(program, rdma_devices):
    assert subprocess.check_output([program, "memlock"], timeout=TIME_LIMIT_S) == b"4\n"
    assert len(rdma_devices.findings()) == 1


@pytest.mark.parametrize(
    ("in_file", "option", "nbytes"),
    [("1MiB", None, 1 << 20), ("unlimited", "0", 0), ("4096", "unlimited", UNLIMITED)],
)
def test_memlock_takes_a_size_or_unlimited(tmp_path, in_file, option, nbytes):
    (file := tmp_path / "fabric.yaml").write_text(f"memlock_bytes: {in_file}")
    assert fabric_config(str(file), {"memlock_bytes": option}).memlock_bytes == nbytes


@SLOW
def test_the_profile_passes_sound_programs(tmp_path):
    checks = build_checks(tmp_path)
    for name in "bytes", "atomics_from_threads", "fork", "datagram_reply":
        assert name in CHECKS
        kinds = [each["kind"] for each in outcome([checks, name], "connectx")[1]]
        assert kinds == ["refused_call"] * (name == "fork")  # its child tries inherited objects


@pytest.mark.parametrize(
    "count", [pytest.param(4200, marks=SLOW), pytest.param(65536, marks=pytest.mark.long)]
)
def test_a_device_holds_many_queue_pairs_and_regions(program, count):
    faulthandler.dump_traceback_later(TIME_LIMIT_S, file=sys.__stderr__, exit=True)
    assert outcome([program, "many"], "soft-roce", COUNT=str(count)) == (count, [])


@SLOW
@pytest.mark.parametrize(("name", "status"), [("unsignaled", 7), ("signaled_in_time", 0)])
def test_findings_become_an_exit_code(program, name, status):
    words = [*RUN, "--like=connectx", "--error-exitcode=7", program, name]
    assert subprocess.run(words, env=environment(), capture_output=True).returncode == status


@SLOW
def test_the_c_example_passes_its_checks_and_its_bugs_are_found(tmp_path):
    folder = shutil.copytree(ROOT / "examples/c_project", tmp_path / "project")
    make = ["make", "-s", f"KVLANE_RUN={' '.join(RUN)}"]
    options = {"cwd": folder, "env": environment(), "capture_output": True, "text": True}
    done = subprocess.run([*make, "check"], **options)
    assert (done.returncode, done.stdout.count("all 200 records have arrived")) == (0, 3), done
    done = subprocess.run([*make, "bug"], **options)
    assert done.returncode
    (message,) = re.findall(r"^kvlane: a send queue [^(]*", done.stderr, re.M)
    assert "its sends are unsignaled" in message
    done = subprocess.run([*make, "race"], **options)
    assert done.returncode
    (message,) = set(re.findall(r"^kvlane: the buffer [^(]*", done.stderr, re.M))
    for page in "README.md", "docs/sanitizer.md":
        text = (ROOT / page).read_text()
        assert message in text
        shown = set(re.findall(r"ship_records\.c:\d+", text))
        assert shown <= set(re.findall(r"ship_records\.c:\d+", done.stderr))
