"""``make bench ARGS=network``: its conditions, its results and its refusals."""

from __future__ import annotations

import json
import shlex
import socket
import subprocess
import sys
from contextlib import ExitStack

import pytest
from click.testing import CliRunner

from kvlane_tools.bench.lab import UNPRIVILEGED, inside
from tests.studies.command import bench
from tests.studies.network import impairments
from tests.studies.network.rows import row_named
from tests.studies.network.study import BEST_STORE, results_of
from tests.studies.network.turns import Turn
from tests.support.networks.network_layouts import new_lab

LIMITS = """
import socket
probe = socket.socket()
for option in socket.SO_RCVBUF, socket.SO_SNDBUF:
    probe.setsockopt(socket.SOL_SOCKET, option, 1 << 25)
    print(probe.getsockopt(socket.SOL_SOCKET, option) // 2)
print(int(open("/proc/self/status").read().split("CapPrm:")[1].split()[0], 16))
"""


def turns(*rates):
    return [Turn({"store": rate, "store-cpu": 100 / rate}, [1 / rate]) for rate in rates]


def test_the_best_store_is_chosen_in_each_round_and_has_the_target():
    measured = {
        "kvlane": turns(400, 400, 400),
        "valkey": turns(200, 100, 100),
        "memcached": turns(100, 200, 100),
        "bare socket": turns(800, 800, 800),
    }
    results = [*results_of(row_named("clean-256x4KiB"), measured)]
    best = [(each.unit, each.ratio, each.met) for each in results if each.reference == BEST_STORE]
    assert best == [("MB/s", 2, True), ("s/GB", 0.5, None), ("us", 0.25, None)]
    assert [each.ratio for each in results if each.unit == "MB/s"] == [2, 4, 4, 0.5]


def test_no_target_is_met_while_one_of_the_two_stores_is_missing():
    results = [*results_of(row_named("clean"), {"kvlane": turns(400), "valkey": turns(100)})]
    assert [(each.reference, each.target, each.met) for each in results[:2]] == [
        (f"{BEST_STORE} (not measured)", 0.9, None),
        ("valkey", None, None),
    ]


@pytest.mark.parametrize(
    ("arguments", "complaint"),
    [
        ("network --row=fast", "is no row"),
        ("network --row=clean-0x4KiB", "is no row"),
        ("network --row=tls-1025x4KiB", "too large"),
        ("network --row=tls-1x9MiB", "too large"),
        ("network --row=tls-33x2MiB", "too large"),
        ("exist --row=clean", "for network only"),
    ],
)
def test_a_wrong_row_is_refused(arguments, complaint):
    outcome = CliRunner().invoke(bench, arguments)
    assert outcome.exit_code == 2
    assert complaint in outcome.output


@pytest.mark.slow
def test_a_user_without_privilege_is_told_the_remedy():
    command = [sys.executable, "-m", "tests.studies", "network"]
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
    [
        ("tls-3x100KiB", "store"),
        ("bottleneck-8x2MiB", "store"),
        pytest.param("members-2m", "requests", marks=pytest.mark.long),
    ],
)
def test_a_row_is_measured(row, quantity):
    with new_lab():
        outcome = CliRunner().invoke(bench, ["network", f"--row={row}", "--rounds=1", "--json"])
    assert outcome.exit_code == 0, outcome.output
    values = {each["name"]: each["value"] for each in json.loads(outcome.stdout)["benches"]}
    assert values[f"network-{row}-{quantity}"] > 0
