"""Unmodified programs, agents and hosts behind a live switch."""

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack, closing

import numpy as np
import pytest

import host_driver
from emulator.fabric.live_switch import LiveSwitch, LiveSwitchSettings
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.agent_process import AgentProcess
from tests.support.conversations.chats import stats
from tests.support.programs import environment
from tests.support.rdma.verbs_checks import require_headers
from tests.support.requirements import lacking
from tests.support.waiting import wait_until

CLIENTS = 8
KEYS = [bytes([n]) * 32 for n in range(8)]
BLOCKS = np.random.default_rng(0).integers(256, size=(8, 100_000), dtype=np.uint8)


@pytest.fixture
def perftest():
    """Declare the requirements before ``rdma_devices`` builds its libraries."""
    require_headers()
    if not shutil.which("ib_write_bw"):
        lacking("apt install perftest")


def incast(devices, timeout_code):
    """Return the packets that eight ib_write_bw have sent again."""
    words = "ib_write_bw", "-F", "-n", 30, "-u", timeout_code, "-p"
    ports = [devices.free_port() for _ in range(CLIENTS)]
    servers = [devices.start(*words, port, "-d", "kvlane0") for port in ports]
    for server, port in zip(servers, ports, strict=True):
        server.wait_for_port(port)
    clients = [
        devices.start(*words, port, "-d", f"kvlane{number}", "127.0.0.1")
        for number, port in enumerate(ports, 1)
    ]
    for program in clients + servers:
        program.wait(200)
    return sum(device.counters()["retransmitted_packets"] for device in devices)


@pytest.mark.slow
@pytest.mark.usefixtures("perftest")
@pytest.mark.rdma_devices(devices=CLIENTS + 1, capture_packets=0)
@pytest.mark.kvlane_switch(gbps=0.05, watchdog_us=0)
def test_an_incast_with_pfc_has_no_drop_and_no_repeat(rdma_devices, kvlane_switch):
    assert (incast(rdma_devices, 22), kvlane_switch.totals()["drops"]) == (0, 0)
    assert sum(device.counters().get("rx_prio0_pause", 0) for device in rdma_devices)


@pytest.mark.slow
@pytest.mark.usefixtures("perftest")
@pytest.mark.rdma_devices(devices=CLIENTS + 1, capture_packets=0)
@pytest.mark.kvlane_switch(gbps=0.05, pfc=[])
def test_an_incast_without_pfc_has_drops_and_repeats(rdma_devices, kvlane_switch):
    assert incast(rdma_devices, 17) > 0
    assert (kvlane_switch.totals()["drops"] > 0, kvlane_switch.totals()["xoffs"]) == (True, 0)


def exchange(dpu):
    assert dpu.store(KEYS, BLOCKS).ok.all()
    assert dpu.retrieve(KEYS, into := np.zeros_like(BLOCKS)).ok.all()
    assert (into == BLOCKS).all()


@pytest.mark.slow
@pytest.mark.kvlane_agent(faults="drop=0.005")
def test_the_fixtures_of_agent_and_host_attach(dpu, kvlane_switch):
    exchange(dpu)
    assert kvlane_switch.totals()["frames"] > 2 * BLOCKS.nbytes // 4096


def test_encrypted_packets_with_dcqcn_pass_in_their_priority(tmp_path, kvlane_switch):
    nic = {"switch": kvlane_switch.address, "traffic_class": 104, "congestion_bps": 200_000_000}
    words = [f"--set=device.options.{name}={value}" for name, value in nic.items()]
    with SecuredAgent(tmp_path, *words) as agent, agent.connect("ann", device_options=nic) as dpu:
        assert dpu.store(KEYS, blocks := BLOCKS[:, :8000].copy()).ok.all()
        assert dpu.retrieve(KEYS, into := np.zeros_like(blocks)).ok.all()
        assert ((into == blocks).all(), dpu.counters()["tx_prio3_packets"] > 16) == (True, True)


@pytest.mark.slow
def test_an_agent_whose_switch_has_ended_shows_a_condition():
    with ExitStack() as undo:
        with closing(LiveSwitch(LiveSwitchSettings())) as switch:
            agent = undo.enter_context(AgentProcess(f"--switch={switch.address}"))
            assert "switch_gone" not in stats(agent).conditions
        wait_until(lambda: "switch_gone" in stats(agent).conditions)


@pytest.mark.slow
def test_a_private_agent_and_its_host_attach_to_the_command():
    words = "fabric", "switch", "--listen=127.0.0.1:0", "--json"
    command = [sys.executable, "-m", "kvlane_tools.command_line.main", *words]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=environment()) as switch:
        try:
            address = json.loads(switch.stdout.readline())["switch"]
            with host_driver.connect_sync(f"emulated:?switch={address}&capacity=8MiB") as dpu:
                exchange(dpu)
                assert dpu.counters()["tx_prio0_packets"]
        finally:
            switch.terminate()
        ports = json.loads(switch.stdout.readlines()[-1])["ports"]
    assert (switch.returncode, ports["switch>nic0"]["SAI_QUEUE_STAT_PACKETS:0"] > 0) == (0, True)


@pytest.mark.slow
def test_the_rdma_host_of_an_nvme_target_attaches_to_the_switch(kvlane_nvmeof, kvlane_switch):
    host = kvlane_nvmeof.host(kvlane_nvmeof.rdma)
    host.store(b"k", b"value")
    assert host.retrieve(b"k") == (b"value", 5)
    assert kvlane_switch.totals()["frames"] > 0
