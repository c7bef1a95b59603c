"""The hardware backend calls a C provider: the one of ``kvlane run``, with and without pyverbs."""

from __future__ import annotations

import json
import logging
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress

import pytest

from emulator.devices.config import FabricConfig
from emulator.ibverbs.server import DeviceServer
from kvlane.base.settings.config import parse_endpoint
from kvlane.transport.verbs.backends import HARDWARE_BACKENDS
from kvlane_tools.nvme_host import NvmeHost
from kvlane_tools.ports import reserved_port
from tests.support import programs
from tests.support.rdma.hardware_backend import under_run
from tests.support.rdma.verbs_backends import CONTRACT_MISTAKES
from tests.support.rdma.verbs_checks import require_headers
from tests.support.repository import ROOT
from tests.support.waiting import wait_until

KVLANE = [sys.executable, "-m", "kvlane_tools.command_line.main"]
PRELUDE = """
import os, sys, threading
import numpy as np
from kvlane.errors import VerbsError
from kvlane.transport.verbs.backends import open_device
from kvlane.transport.verbs.enums import WrOpcode
from tests.support.rdma.verbs_backends import Pair
verbs = sys.argv[1]
"""
FOREIGN_ADDRESS = """
from kvlane.errors import ConfigError
from kvlane.transport.verbs.backends import open_listener
try:
    open_listener(verbs, {"device": "kvlane1"}, "127.0.0.1", 0)
except ConfigError as error:
    print(error)
"""
IMPORTS = """
import logging
open_device(verbs, {}).close()
print("pyverbs.cq" in sys.modules, logging.root.handlers, logging.root.level)
"""
FORK = """
device = open_device(verbs, {})
pair = Pair(device).connect()
pair.near_bytes[:] = 1
if os.fork() == 0:
    pair.near_bytes[:] = 2
    try:
        pair.near.post_send(pair.sends())
    except VerbsError as error:
        print(error)
    device.close()
    del device, pair
    sys.exit()  # which runs the destructors of pyverbs
assert os.wait()[1] == 0
pair.near.post_send(pair.sends(opcode=WrOpcode.RDMA_WRITE))
assert pair.completions(1).status[0] == 0 and (pair.far_bytes == 1).all()
"""
CLOSE_UNDER_LOAD = """
from kvlane_tools.nvme_host.pump import Pump
from kvlane.errors import QueueFullError

def until_closed(step, began):
    try:
        while True:
            step()
            began.set()
    except VerbsError as error:
        reasons.append(str(error))

def post():
    try:
        pair.near.post_send(pair.sends(8, WrOpcode.RDMA_WRITE))
    except QueueFullError:
        device.wait(1.0)

reasons, descriptors = [], []
for _ in range(20):
    device = open_device(verbs, {})
    pair = Pair(device).connect()
    pump = Pump(device, pair.cq)
    steps = {step: threading.Event() for step in (post, lambda: post(), lambda: pump.turn(50_000))}
    threads = [threading.Thread(target=until_closed, args=each) for each in steps.items()]
    for thread in threads:
        thread.start()
    for began in steps.values():
        began.wait()
    device.close()
    for thread in threads:
        thread.join()
    descriptors.append(len(os.listdir("/proc/self/fd")))
assert len(reasons) == 60 and all("is closed" in each for each in reasons), reasons
assert len(set(descriptors)) == 1, descriptors
"""


@pytest.fixture(params=HARDWARE_BACKENDS)
def verbs(request):
    return request.param


@pytest.fixture
def environment(verbs, tmp_path):
    with under_run(verbs, tmp_path, devices=2) as variables:
        yield variables


def output_of(command, environment):
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout


def test_the_contract_of_the_verbs_holds(verbs, tmp_path):
    command = [sys.executable, "-m", "pytest", "-n0", "-q", "-pno:cacheprovider"]
    command += [
        f"--basetemp={tmp_path / 'inner'}",
        "tests/unit/kvlane/transport/verbs/test_verbs_contract.py",
    ]
    with under_run(verbs, tmp_path, devices=2, ignore=CONTRACT_MISTAKES) as environment:
        summary = output_of(command, environment | {"KVLANE_TEST_VERBS": verbs}).splitlines()[-1]
    assert int(summary.split()[0]) >= 50
    assert "skipped" not in summary


def test_only_its_backend_imports_pyverbs_and_logging_stays_as_it_was(verbs, environment):
    told = output_of([sys.executable, "-c", PRELUDE + IMPORTS, verbs], environment)
    assert told == f"{verbs == 'pyverbs'} [] {logging.WARNING}\n"


def is_serving(agent, address):
    assert agent.poll() is None
    with suppress(OSError), socket.create_connection(parse_endpoint(address)):
        return True
    return False


@contextmanager
def agent_at(address, environment, *settings):
    settings += "store.capacity_bytes=64MiB", "data.workers=1"
    start = [*KVLANE, "agent", f"--listen={address}", *(f"--set={each}" for each in settings)]
    with subprocess.Popen(start, env=environment) as agent:
        try:
            wait_until(lambda: is_serving(agent, address), 120)
            yield
        finally:
            agent.terminate()
    assert agent.returncode == 0


@pytest.mark.slow
def test_nvme_hosts_reach_the_device_that_has_the_address(verbs, environment, address):
    """Both emulated devices are on 127.0.0.1, which librdmacm gives to the first."""
    with reserved_port() as port:
        listen = f"rdma://127.0.0.1:{port}"
        device = f"device.verbs={verbs}", "device.options.device=kvlane1,kvlane0"
        trust = "security.trusted_networks=127.0.0.1"  # an RDMA NIC tells no user
        agent = agent_at(address, environment, *device, f"nvmeof.listen={listen}", trust)
        with agent, NvmeHost(listen) as host:
            host.store(b"key", value := bytes(range(256)) * 300)
            assert host.retrieve(b"key") == (value, len(value))


def test_a_listener_at_the_address_of_an_unnamed_device_is_refused(verbs, environment):
    told = output_of([sys.executable, "-c", PRELUDE + FOREIGN_ADDRESS, verbs], environment)
    assert told.startswith("127.0.0.1 is an address of kvlane0; name that device")


def test_a_replay_verifies_every_byte(verbs, environment, address):
    replay = [*KVLANE, "replay", f"--target={address}", "--rdma-device=kvlane1", "--json"]
    with agent_at(address, environment, f"device.verbs={verbs}"):
        told = output_of([*replay, "--requests=30", "--block-bytes=16384"], environment)
    report = json.loads(told.splitlines()[-1])
    assert (report["requests"], report["verification_errors"]) == (30, 0)


@pytest.mark.slow
@pytest.mark.parametrize("sanitize", [False, pytest.param(True, marks=pytest.mark.hard)])
def test_agent_and_driver_have_no_finding_with_the_strict_profile(address, sanitize):
    replay = [*KVLANE, "replay", f"--target={address}", "--rdma-device=mlx5_1", "--json"]
    require_headers()
    with DeviceServer(FabricConfig(devices=2, like="connectx", sanitize=sanitize)) as server:
        variables = server.environment(programs.environment())
        with agent_at(address, variables, "device.verbs=ibverbs"):
            told = output_of([*replay, "--requests=100", "--block-bytes=65536"], variables)
    report = json.loads(told.splitlines()[-1])
    assert (report["requests"], report["verification_errors"]) == (100, 0)
    assert server.findings.texts() == []
    assert server.use().requests > 100


def test_a_forked_child_leaves_the_device_and_its_memory_to_the_parent(verbs, environment):
    told = output_of([sys.executable, "-c", PRELUDE + FORK, verbs], environment)
    assert told == "the queue pair is closed\n"


@pytest.mark.slow
def test_a_device_closes_under_load(verbs, environment):
    assert output_of([sys.executable, "-c", PRELUDE + CLOSE_UNDER_LOAD, verbs], environment) == ""


@pytest.mark.slow
@pytest.mark.parametrize("link_layer", ["ethernet", "infiniband"])
def test_a_host_in_another_run_reaches_the_agent_at_its_first_try(link_layer, address, tmp_path):
    settings = tmp_path / "agent.yaml"
    settings.write_text("device: {verbs: ibverbs, options: {pkey_index: 1}}")
    doctor = [*KVLANE, "doctor", f"--target={address}", f"--config={settings}", "--json"]
    require_headers()
    config = FabricConfig(devices=2, link_layer=link_layer)
    with DeviceServer(config) as there, DeviceServer(config) as here:
        given = "device.verbs=ibverbs", "device.options.pkey_index=1", "device.transports=rdma"
        with agent_at(address, there.environment(programs.environment()), *given):
            assert "takes rdma" in output_of(doctor, here.environment(programs.environment()))
    assert here.findings.as_mapping()["findings"] == []
