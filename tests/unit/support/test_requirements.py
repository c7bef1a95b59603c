"""A machine that lacks something: a developer's skips what needs it, another must not."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.repository import ROOT, python_files, relative

_DROP_FROM_BOUNDING_SET = 24  # PR_CAPBSET_DROP of linux/prctl.h
_CAP_NET_RAW = 13
_CAP_SYS_ADMIN = 21


class Lack(NamedTuple):
    """Something that a machine may lack, a test that needs it, and what that test says."""

    witness: str
    sentence: str
    environment: dict[str, str]
    capability: int | None = None


LACKS = {
    "tshark": Lack(
        "tests/unit/emulator/wire/test_wire_cm.py::test_tshark_reads_the_same_path",
        "tshark is not installed; it is Debian's package of that name",
        {"PATH": ""},
    ),
    "ip": Lack(
        "tests/integration/rdma/test_raw_link.py::test_one_nic_an_interface",
        "ip is not installed; it is of Debian's package iproute2",
        {"PATH": ""},
    ),
    "network namespaces": Lack(
        "tests/integration/rdma/test_raw_link.py::test_one_nic_an_interface",
        "this user may make no network namespaces; run the tests as root",
        {},
        _CAP_SYS_ADMIN,
    ),
    "packet sockets": Lack(
        "tests/unit/emulator/link/test_udp_link.py::test_descriptors_tell_what_the_ip_header_says",
        "a packet socket needs CAP_NET_RAW; run the tests as root",
        {},
        _CAP_NET_RAW,
    ),
}


_WITHOUT = """
import ctypes, os, sys
ctypes.CDLL(None).prctl({drop}, {capability}, 0, 0, 0)
os.execv(sys.executable, [sys.executable, *sys.argv[1:]])
"""


def python_without(capability: int | None) -> list[str]:
    """Python in a process that lacks it; that of a user who has none lacks it anyhow. Not by
    ``preexec_fn``, which would run beside the threads that this process had when it forked."""
    if capability is None:
        return [sys.executable]
    program = _WITHOUT.format(drop=_DROP_FROM_BOUNDING_SET, capability=capability)
    return [sys.executable, "-c", program]


@pytest.mark.slow
@pytest.mark.parametrize("lack", LACKS.values(), ids=LACKS)
@pytest.mark.parametrize(
    ("required", "outcome"),
    [("", r"\b1 skipped\b"), ("1", r"\b1 (failed|error)\b")],
    ids=["a developer's", "one that must run everything"],
)
def test_what_a_machine_lacks(lack: Lack, required: str, outcome: str) -> None:
    command = [*python_without(lack.capability), "-m", "pytest", "-n0", "-rsfE"]
    done = subprocess.run(
        [*command, "-p", "no:cacheprovider", lack.witness],
        env={**os.environ, **lack.environment, "KVLANE_REQUIRE_ALL": required},
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=False,
    )
    assert re.search(outcome, done.stdout), done.stdout
    assert done.returncode == bool(required)
    assert lack.sentence in " ".join(done.stdout.split())


def test_continuous_integration_requires_all() -> None:
    assert "\nexport KVLANE_REQUIRE_ALL=1\n" in (ROOT / ".ci/run").read_text()


OTHER_REASONS = {
    "tests/meta/test_entries.py": "plain Python has no entries",
    "tests/unit/kvlane/kernels/jit/test_jit_fingerprint.py": "plain Python has no machine code",
    "tests/unit/kvlane/kernels/jit/test_jit_sharing.py": "plain Python has no machine code",
    "tests/support/requirements.py": "is where tests are skipped",
    "tests/support/plugins/rotation.py": "leaves out and counts the cases that are out of time",
    "tests/unit/support/test_rotation.py": "its sample project has skipped cases",
    "tests/support/networks/tshark.py": "asks whether all is required",
    "tests/unit/kvlane/base/system/test_descriptors.py": (
        "conda-forge's Python lacks the names to compare"
    ),
    "tests/unit/kvlane_tools/command_line/test_cli.py": (
        "without an installed distribution there is no version"
    ),
    "tests/meta/test_policy_docs.py": "interpreted, so many accesses take hours",
    "tests/support/conversation_trace.py": "Mooncake's trace cannot be installed",
    "tests/unit/dpu_agent/cache/test_reuse_policy.py": (
        "interpreted, what learns takes hours to learn"
    ),
    "tests/unit/kvlane_tools/planning/test_hierarchy.py": (
        "interpreted, so many accesses take hours"
    ),
    **{
        f"tests/unit/kvlane_tools/fabric/test_fabric_{name}.py": "interpreted, scenarios take hours"
        for name in ("scenarios", "files", "equipment", "report")
    },
    "tests/unit/studies/test_bench_trace.py": "interpreted, five agents take minutes",
    "tests/unit/kvlane_tools/bench/test_bench_gains.py": "interpreted, the study takes minutes",
    "tests/integration/driver/test_ordinary_buffers.py": "interpreted, its megabytes take minutes",
    "tests/integration/driver/test_mapped_buffers.py": "interpreted, its megabytes take minutes",
    "tests/integration/driver/test_short_path.py": "only compiled calls end directly",
    "tests/unit/dpu_agent/offload/test_offload_thread_quantisers.py": "vectors need the compiler",
    "tests/property/test_roce_twins.py": "interpreted, it compares the same two ways again",
    "tests/unit/dpu_agent/telemetry/test_metrics_server.py": (
        "without IPv6 there is no such address"
    ),
    "tests/unit/host_driver/connection/test_route.py": "without a route there is no source address",
    "tests/engines/sglang/test_sglang_ranks.py": "each release has its own cases",
    "tests/engines/sglang/test_sglang_raw_floats.py": "older releases need a GPU for one pool",
    "tests/unit/kvlane/transport/shm/test_shm_stopped.py": "plain Python has no atomics",
    "tests/engines/lmcache/test_lmcache_release.py": "older releases lack the method",
    "tests/engines/unpacked.py": "scripts/engines fails if these cases are skipped",
    "tests/unit/kvlane_tools/bench/test_bench_ceiling.py": "plain Python always holds the GIL",
    "tests/deployment/file_checks.py": "DPF's schema cannot be installed",
}
"""Where else tests may be skipped, and why nothing is lacking there."""

_SKIPS = re.compile(r"pytest\.(skip|importorskip|mark\.skip\w*)\(")


def skipping(files: list[Path]) -> set[str]:
    """Find the files that skip tests directly."""
    return {relative(path) for path in files if _SKIPS.search(path.read_text())}


def test_no_other_test_is_skipped_for_what_a_machine_lacks() -> None:
    tests = [path for path in python_files() if relative(path).startswith("tests/")]
    assert skipping(tests) == set(OTHER_REASONS)
