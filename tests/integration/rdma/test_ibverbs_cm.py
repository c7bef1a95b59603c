"""Unmodified programs and a C program on the emulated librdmacm."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from emulator.cm.rendezvous import default_folder, has_cm_listener
from emulator.cm.service import service_of
from emulator.ibverbs.cm_endpoint import ProgramEndpoint
from kvlane_tools.testing.devices import RdmaDevices
from kvlane_tools.testing.programs import StartedProgram
from kvlane_tools.testing.workspace import FixtureWorkspace
from tests.support.rdma.verbs_checks import require_headers
from tests.support.requirements import lacking
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

PORT = 7174
"""The fixed port of udaddy. It is no port of Linux, and each test has its own address book."""
RPING = f"rping -a 127.0.0.1 -p {PORT} -V"
PAIRS = {
    "rping": (f"{RPING} -C 20 -s", f"{RPING} -C 20 -c"),
    "own queue pair": (f"{RPING} -C 20 -q -s", f"{RPING} -C 20 -q -c"),
    "perftest": (
        f"ib_write_bw -R -F -n 20 -p {PORT}",
        f"ib_write_bw -R -F -n 20 -p {PORT} 127.0.0.1",
    ),
    "synchronous": (f"rdma_server -s :: -p {PORT}", f"rdma_client -s 127.0.0.1 -p {PORT}"),
    "ucmatose": (f"ucmatose -c 4 -m -p {PORT}", f"ucmatose -c 4 -m -p {PORT} -s 127.0.0.1"),
    "datagrams": ("udaddy", "udaddy -s 127.0.0.1"),
}


@pytest.fixture
def workspace(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FixtureWorkspace]:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    with closing(FixtureWorkspace(tmp_path)) as made:
        yield made
    assert not list(default_folder().glob("*"))


@pytest.fixture(scope="module")
def checks(tmp_path_factory: pytest.TempPathFactory) -> Path:
    require_headers()
    source = Path(__file__).parents[2] / "support/c/cm_checks.c"
    program = tmp_path_factory.mktemp("cm") / "cm_checks"
    subprocess.run(["cc", source, "-pthread", "-lrdmacm", "-libverbs", "-o", program], check=True)
    return program


def new_device(workspace: FixtureWorkspace, faults: str = "") -> RdmaDevices:
    require_headers()
    return RdmaDevices(workspace, capture_packets=0, devices=1, faults=faults)


def serve(devices: RdmaDevices, command: str) -> StartedProgram:
    if not shutil.which(command.split(maxsplit=1)[0]):
        lacking("apt install rdmacm-utils perftest")
    server = devices.start(*command.split())
    wait_until(lambda: has_cm_listener(PORT))
    return server


@pytest.mark.parametrize("is_shared", [True, False])
@pytest.mark.parametrize("name", PAIRS)
def test_both_programs_end_well(workspace: FixtureWorkspace, name: str, is_shared: bool) -> None:
    here = new_device(workspace)
    there = here if is_shared else new_device(workspace)
    server = serve(here, PAIRS[name][0])
    there.run(*PAIRS[name][1].split())
    server.wait()
    assert here.findings() == there.findings() == []


def test_the_default_domain_is_no_leak_of_a_program(workspace: FixtureWorkspace) -> None:
    devices = new_device(workspace)
    devices.run(sys.executable, "-c", "import ctypes; assert ctypes.CDLL(None).rdma_get_devices(0)")
    devices.server.close()
    assert devices.server.findings.summary() == []


def test_a_client_waits_for_a_listener_that_is_late(
    workspace: FixtureWorkspace, monkeypatch: pytest.MonkeyPatch
) -> None:
    """perftest opens a second connection, and does not wait until its server listens again."""
    listen = ProgramEndpoint.listen

    def listen_late(endpoint: ProgramEndpoint, backlog: int) -> None:
        threading.Event().wait(0.1)
        listen(endpoint, backlog)

    monkeypatch.setattr(ProgramEndpoint, "listen", listen_late)
    server = serve(new_device(workspace), PAIRS["perftest"][0])
    assert "BW average" in new_device(workspace).run(*PAIRS["perftest"][1].split()).output
    server.wait()


@pytest.mark.hard
def test_rping_survives_loss(workspace: FixtureWorkspace) -> None:
    server = serve(new_device(workspace), f"{RPING} -C 20 -s")
    client = new_device(workspace, "drop=0.05").run(*f"{RPING} -C 20 -v -c".split())
    assert "rdma-ping-19" in client.output
    server.wait()


def test_closing_devices_disconnects_their_peers(workspace: FixtureWorkspace) -> None:
    server = serve(new_device(workspace), f"{RPING} -s")
    there = new_device(workspace)
    there.start(*f"{RPING} -v -c".split()).wait_for_output("rdma-ping-1")
    there.server.close()
    server.wait_for_output("DISCONNECT EVENT")


@pytest.mark.parametrize(
    "name",
    [
        "parameters",
        "rejects",
        "mistakes",
        "migration",
        "killed_child",
        "threads",
        "two_families",
        "destroyed_channel",
    ],
)
def test_check_holds_and_leaks_nothing(
    workspace: FixtureWorkspace, checks: Path, name: str
) -> None:
    devices = new_device(workspace)
    service = service_of(devices.server.ports[0])
    descriptors = len(os.listdir("/proc/self/fd"))
    subprocess.run(
        [checks, name], env=devices.server.environment(os.environ), check=True, timeout=60
    )
    wait_until(lambda: len(os.listdir("/proc/self/fd")) <= descriptors)
    assert not service.listeners
    assert not service.consumers
