"""``kvlane bench network``: its conditions, its results and its refusals."""

from __future__ import annotations

import json
import shlex
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest
from click.testing import CliRunner

from kvlane_tools.bench.network import impairments
from kvlane_tools.bench.network.lab import UNPRIVILEGED, inside
from kvlane_tools.bench.network.study import results_of
from kvlane_tools.bench.peers.mooncake import MOONCAKE
from kvlane_tools.bench.peers.requests import REDIS_PY
from kvlane_tools.command_line.bench import bench
from tests.support.networks.network_layouts import new_lab

LIMITS = """
import socket
probe = socket.socket()
for option in socket.SO_RCVBUF, socket.SO_SNDBUF:
    probe.setsockopt(socket.SOL_SOCKET, option, 1 << 25)
    print(probe.getsockopt(socket.SOL_SOCKET, option) // 2)
print(int(open("/proc/self/status").read().split("CapPrm:")[1].split()[0], 16))
"""


def test_results_have_each_peers_target_also_for_a_missing_peer():
    measured = {
        "kvlane": [{"retrieve": 600, "retrieve-cpu": 1}],
        REDIS_PY: [{"retrieve": 200, "retrieve-cpu": 2}],
        "iperf3": [{"retrieve": 1000, "retrieve-cpu": 0.5}],
    }
    results = results_of("clean", measured)
    assert [(each.unit, each.reference, each.ratio, each.met) for each in results] == [
        ("MB/s", REDIS_PY, 3, True),
        ("MB/s", "iperf3", 0.6, False),
        ("MB/s", f"{MOONCAKE} (not measured)", None, None),
        ("s/GB", REDIS_PY, 0.5, None),
        ("s/GB", "iperf3", 2, None),
    ]


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [("network --row=fast", "is not one of"), ("exist --row=clean", "for network only")],
)
def test_a_wrong_row_is_refused(arguments, complaint):
    outcome = CliRunner().invoke(bench, arguments)
    assert outcome.exit_code == 2
    assert complaint in outcome.output


@pytest.mark.slow
def test_a_user_without_privilege_is_told_the_remedy():
    command = [sys.executable, "-m", "kvlane_tools.command_line.main", "bench", "network"]
    with new_lab():
        done = subprocess.run([*UNPRIVILEGED, *command], capture_output=True, text=True)
    assert done.returncode
    assert "run as root" in done.stderr
    assert "Traceback" not in done.stderr


@pytest.mark.slow
def test_a_confined_program_has_small_buffers_and_no_capability():
    with new_lab() as lab:
        printed = lab.host.run(shlex.join([*impairments.confined(), sys.executable, "-c", LIMITS]))
    assert printed.split() == ["212992", "212992", "0"]


@pytest.mark.slow
def test_the_delay_line_carries_both_directions():
    with new_lab() as lab, ExitStack() as undo:
        impairments.delay(lab, undo)
        with inside(lab.servers[0].path):
            server = undo.enter_context(socket.create_server((lab.servers[0].ipv4, 0)))
        with inside(lab.host.path):
            undo.enter_context(socket.create_connection(server.getsockname()))
        undo.enter_context(server.accept()[0])
        (line,) = json.loads(lab.router.run("ip -json -statistics link show line"))
    assert line["stats64"]["tx"]["packets"] >= 3  # the handshake


@pytest.mark.slow
@pytest.mark.parametrize(
    ("row", "quantity"),
    [("bottleneck", "store"), pytest.param("members-16k", "requests", marks=pytest.mark.long)],
)
def test_a_row_is_measured(row, quantity):
    with new_lab():
        outcome = CliRunner().invoke(bench, ["network", f"--row={row}", "--rounds=1", "--json"])
    assert outcome.exit_code == 0, outcome.output
    values = {each["name"]: each["value"] for each in json.loads(outcome.stdout)["benches"]}
    assert values[f"network-{row}-{quantity}"] > 0
