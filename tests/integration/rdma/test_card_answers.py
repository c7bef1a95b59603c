"""The strict profile answers as mlx5 and Linux do, and kvlane's own driver bears that."""

import os
import subprocess
import sys

import pytest

from emulator.devices.config import FabricConfig
from emulator.ibverbs.server import DeviceServer
from tests.support.rdma.hardware_backend import under_run
from tests.support.rdma.verbs_checks import build_program

SLOW = pytest.mark.slow
ALLOW = "RDMAV_ALLOW_DISASSOC_DESTROY"
TIME_LIMIT_S = 240


@pytest.fixture(scope="module")
def program(tmp_path_factory):
    return build_program("card_answers", tmp_path_factory.mktemp("card_answers"))


def summary_of(*words, variables=None, like="connectx", **settings):
    with DeviceServer(FabricConfig(devices=2, like=like, **settings)) as server:
        env = server.environment(os.environ | {ALLOW: "0"} | (variables or {}))
        subprocess.run(words, env=env, check=True, timeout=TIME_LIMIT_S)
    return server.findings.as_mapping()


def kinds_in(summary):
    return [each["kind"] for each in summary["findings"]]


@pytest.mark.parametrize(
    "rules", ["payloads", *(pytest.param(n, marks=SLOW) for n in ("depths", "states", "fields"))]
)
def test_the_profile_has_the_rules_of_mlx5(program, rules):
    summary_of(program, rules)


@pytest.mark.parametrize("like", ["soft-roce", pytest.param("connectx", marks=SLOW)])
def test_a_destroyed_queue_takes_only_its_own_events_along(program, like):
    assert kinds_in(summary_of(program, "events", like=like)) == []


@pytest.mark.parametrize(
    ("fault", "case", "allow"),
    [
        ("device_remove", "removed", "0"),
        pytest.param("device_fatal", "removed", "0", marks=SLOW),
        pytest.param("device_remove", "removed_and_allowed", "1", marks=SLOW),
    ],
)
def test_a_lost_card_completes_nothing_and_is_no_mistake(program, fault, case, allow):
    settings = {"faults": f"mlx5_0/{fault}@alloc_pd:2", "memlock_bytes": 2 << 20}
    summary = summary_of(program, case, variables={ALLOW: allow}, **settings)
    assert kinds_in(summary) == summary["refused_calls"] == []
    assert summary["leaked"]["ibv_qp"] == 1  # that of the other device


@pytest.mark.parametrize("between", ["nothing", pytest.param("later_send", marks=SLOW)])
def test_a_destruction_right_after_a_large_send_is_a_finding(program, between):
    # The delay keeps the message unsent even if the program loses its processor.
    (finding,) = summary_of(program, "destroy", between, faults="delay_ms=20")["findings"]
    assert finding["kind"] == "early_destroy"
    assert "before a SEND of 2097152 bytes is sent" in finding["first"]


@SLOW
@pytest.mark.parametrize("between", ["completion", "arrival", "error", "reset", "small"])
def test_a_destruction_that_cuts_nothing_off_unawares_is_no_finding(program, between):
    assert kinds_in(summary_of(program, "destroy", between)) == []


@SLOW
def test_the_default_forgives_an_early_destruction(program):
    assert kinds_in(summary_of(program, "destroy", "nothing", like="soft-roce")) == []


OWN_DEVICE = """
import gc, os, sys
from kvlane.transport.verbs.backends import open_device
from kvlane.transport.verbs.enums import WrOpcode
from tests.support.rdma.verbs_backends import ALL_ACCESS, Pair

counts = []
for is_reset in False, True, True:
    device = open_device(sys.argv[1], {})
    pair = Pair(device).connect()
    region = device.register(device.alloc(8 << 20), ALL_ACCESS)
    large = {"local_addr": region.addr, "lkey": region.lkey, "length": 4 << 20}
    large |= {"remote_addr": region.addr + (4 << 20), "rkey": region.rkey}
    pair.near.post_send(pair.sends(opcode=WrOpcode.RDMA_WRITE, **large))
    assert bool(device.health().failure) == is_reset
    pair.near.close()
    device.close()
    del device, pair, region
    gc.collect()
    counts.append(len(os.listdir("/proc/self/fd")))
assert len(set(counts)) == 1, counts
"""


@SLOW
@pytest.mark.parametrize("verbs", ["ibverbs", "pyverbs"])
def test_a_device_of_kvlane_closes_in_mid_transfer_and_after_a_reset(tmp_path, verbs, caplog):
    faults = "device_fatal@post_send:2,device_fatal@post_send:3"
    with under_run(verbs, tmp_path, like="connectx", faults=faults) as env:
        words = [sys.executable, "-W", "ignore", "-c", OWN_DEVICE, verbs]
        done = subprocess.run(words, env=env, capture_output=True, text=True, timeout=TIME_LIMIT_S)
    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
    assert [line for line in caplog.messages if not line.startswith("injected")] == []
