"""An agent waits for an address or a card that comes late, and is alive meanwhile."""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager, suppress

import grpc
import pytest
from grpc_health.v1 import health_pb2, health_pb2_grpc

from host_driver.control import ControlClient
from kvlane.errors import KvlaneError
from kvlane_tools.nvme_host import NvmeHost
from kvlane_tools.ports import reserved_port
from tests.support import programs
from tests.support.networks.network_namespaces import cable
from tests.support.repository import ROOT
from tests.support.waiting import is_readable, wait_until

pytestmark = pytest.mark.slow

KVLANE = [sys.executable, "-m", "kvlane_tools.command_line.main"]
PATIENCE_S = 200
Status = health_pb2.HealthCheckResponse


@contextmanager
def agent_with(log, *settings, prefix=()):
    settings = (
        "control.listen=127.0.0.1:0",
        "store.capacity_bytes=16MiB",
        "data.workers=1",
        "security.trusted_networks=127.0.0.1",  # an RDMA NIC tells no user
        *settings,
    )
    command = [*prefix, *KVLANE, "agent", "--ready-json", "--exit-on-stdin-eof"]
    command += [f"--set={each}" for each in settings]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with (
        log.open("w") as errors,
        subprocess.Popen(command, env=programs.environment(), stderr=errors, **pipes) as agent,
    ):
        try:
            yield agent
            agent.stdin.close()
            assert agent.wait(PATIENCE_S) == 0, log.read_text()
        finally:
            agent.kill()


def ready_line(agent):
    assert is_readable(agent.stdout, PATIENCE_S)
    return json.loads(agent.stdout.readline())


def health_at(address):
    """Return liveness and readiness."""
    with grpc.insecure_channel(address) as channel:
        check = health_pb2_grpc.HealthStub(channel).Check
        asked = (health_pb2.HealthCheckRequest(service=name) for name in ("liveness", ""))
        return tuple(check(each, PATIENCE_S, wait_for_ready=True).status for each in asked)


@pytest.mark.parametrize("setting", ["control.listen", "metrics.listen", "control.health_listen"])
def test_an_address_that_comes_late_is_waited_for(tmp_path, setting):
    log = tmp_path / "log"
    with cable() as (host, _):
        host.ip("link", "set", "lo", "up")
        prefix = "ip", "netns", "exec", host.name
        with agent_with(log, f"{setting}=10.77.0.9:7000", prefix=prefix) as agent:
            cause = "condition address_missing: this machine has no address 10.77.0.9; give it"
            wait_until(lambda: cause in log.read_text(), PATIENCE_S)
            host.ip("address", "add", "10.77.0.9/24", "dev", host.INTERFACE)
            assert ready_line(agent)["control"]


def test_a_waiting_agent_ends_with_its_owner(tmp_path):
    with cable() as (host, _):
        prefix = "ip", "netns", "exec", host.name
        with agent_with(log := tmp_path / "log", "control.listen=10.77.0.9:7000", prefix=prefix):
            wait_until(lambda: "address_missing" in log.read_text(), PATIENCE_S)


def test_a_card_that_comes_late_is_a_condition(tmp_path, rdma_devices):
    rdma_devices.set_faults("device_remove")
    with (
        agent_with(tmp_path / "log", "device.verbs=ibverbs") as agent,
        closing(ControlClient(ready_line(agent)["control"])) as operator,
    ):
        cause = "libibverbs finds no RDMA device"
        wait_until(lambda: cause in operator.stats().conditions.get("nic_port_down", ""))
        rdma_devices[1].set_faults("device_add")
        wait_until(lambda: "nic_port_down" not in operator.stats().conditions)
        assert "kvlane1 port 1, GID" in operator.get_capabilities().device


def test_an_agent_is_alive_while_its_nvme_port_is_down(tmp_path, rdma_devices, address):
    rdma_devices[0].set_faults("port_down")
    with reserved_port() as port:
        listen = f"rdma://127.0.0.1:{port}"
        card = "device.verbs=ibverbs", "device.options.device=kvlane0"
        listeners = f"nvmeof.listen={listen}", f"control.health_listen={address}"
        with agent_with(log := tmp_path / "log", *card, *listeners) as agent:
            wait_until(lambda: "condition nic_port_down" in log.read_text(), PATIENCE_S)
            assert health_at(address) == (Status.SERVING, Status.NOT_SERVING)
            rdma_devices[0].set_faults("port_up")
            ready_line(agent)
            assert health_at(address) == (Status.SERVING, Status.SERVING)
            with NvmeHost(listen) as host:
                host.store(b"key", b"value")
                assert host.retrieve(b"key") == (b"value", 5)


@pytest.mark.parametrize("faults", [["device_fatal"], ["device_remove", "device_add"]])
@pytest.mark.rdma_devices(like="connectx")
def test_nvme_hosts_find_their_values_after_a_reset(tmp_path, rdma_devices, faults):
    with reserved_port() as port:
        listen = f"rdma://127.0.0.1:{port}"
        settings = "device.verbs=ibverbs", "device.transports=tcp", f"nvmeof.listen={listen}"
        with agent_with(log := tmp_path / "log", *settings) as agent, ExitStack() as undo:
            operator = undo.enter_context(closing(ControlClient(ready_line(agent)["control"])))
            undo.enter_context(suppress(KvlaneError))  # for the closing of the host that is cut off
            undo.enter_context(NvmeHost(listen)).store(b"key", value := bytes(range(256)) * 300)
            rdma_devices[0].set_faults(faults[0])
            for fault in faults[1:]:
                wait_until(lambda: "nic_failed" in operator.stats().conditions)
                rdma_devices[0].set_faults(fault)
            wait_until(lambda: "mlx5_0 port 1 is open" in log.read_text())
            wait_until(lambda: operator.stats().sessions == 0)
            with NvmeHost(listen) as host:
                found = host.retrieve(b"key")
        assert found == (value, len(value))


RETURNING_HOST = """
import sys
import host_driver
from tests.support.waiting import wait_until

config = host_driver.DriverConfig(verbs="ibverbs", device_options={"device": "kvlane1"})
fallback = host_driver.FallbackConfig(heartbeat_ms=200, missed_beats=300)
with host_driver.connect_sync_with_fallback(sys.argv[1], config=config, fallback=fallback) as dpu:
    assert dpu.store([b"k" * 32], [b"block"]).ok.all()
    print(dpu.transport, flush=True)
    wait_until(lambda: dpu.transport == "rdma", 200)
    assert dpu.retrieve([b"k" * 32], [block := bytearray(5)]).ok.all()
    print(block.decode(), dpu.health().outages)
"""


def test_a_host_returns_to_rdma_without_an_outage_when_the_link_comes(tmp_path, rdma_devices):
    rdma_devices[0].set_faults("port_down")
    card = "device.verbs=ibverbs", "device.options.device=kvlane0"
    with agent_with(tmp_path / "log", *card) as agent:
        program = sys.executable, "-c", RETURNING_HOST, ready_line(agent)["control"]
        host = rdma_devices.start(*program, cwd=ROOT).wait_for_output("tcp\n", PATIENCE_S)
        rdma_devices[0].set_faults("port_up")
        host.wait_for_output("block 0\n", PATIENCE_S).wait()
