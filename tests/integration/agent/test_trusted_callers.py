"""Each kind of caller meets each port and call of an agent, in network namespaces of its own.

A new port, transport or call fails here until it has a row in ``NEEDS``.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from contextlib import closing, contextmanager
from dataclasses import fields
from pathlib import Path
from typing import NamedTuple

import pytest
from google.protobuf import descriptor_pb2
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc

from dpu_agent.config import AgentConfig
from dpu_agent.security.cluster_key_file import add_key
from host_driver.connection.channel import open_channel
from host_driver.emulated import agent_environment
from kvlane.control.tls import make_certificates
from kvlane.transport.verbs.transports import TRANSPORTS
from kvlane_tools.bench.lab import inside
from kvlane_tools.bench.lab_agents import launch_agent
from tests.support.networks.network_layouts import new_lab
from tests.support.networks.visitor import REFUSED, SERVED
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[3]
OWN_USER, NAMED_USER, OTHER_USER = 61001, 61002, 61003
NOTHING, PROBE, LIST, DATA, ADMINISTRATION = "nothing", "probe", "list", "data", "administration"
"""``PROBE`` is open to all that reach gRPC, and ``LIST`` is for ports that have no TLS."""
NEEDS = {
    NOTHING: "probes",
    PROBE: "Health/Check Health/Watch",
    LIST: "metrics dashboard events replay nvme/tcp nvme/rdma",
    DATA: """shm tcp udp
        AgentService/GetCapabilities AgentService/GetStats AgentService/OpenSession
        AgentService/WatchSession AgentService/RegisterMemory AgentService/DeregisterMemory
        AgentService/ReplaceFlow
        AgentService/ReportDrops AgentService/CloseSession ConversationService/ReadConversation
        ConversationService/FetchConversation ConversationService/WriteConversation
        ConversationService/FindConversations ConversationService/ChangeConversation
        ClusterService/GetCluster ClusterService/ListMembers ClusterService/Locate
        DurabilityService/GetStorage DurabilityService/ListBackups HeartbeatService/Ping
        BenchService/HoldBench BenchService/StepBench ServerReflection/ServerReflectionInfo""",
    ADMINISTRATION: """AgentService/Drain AgentService/CancelDrain ClusterService/Join
        ClusterService/HandOver ClusterService/Forget ClusterService/Admit
        DurabilityService/RunTask TrafficService/Record InventoryService/GetInventory
        LifeCycleService/Init DeviceService/GetDevices DeviceService/SetNumVfs Health/List""",
}
NEED_OF = {name: need for need, names in NEEDS.items() for name in names.split()}
PORTS = {
    "control.listen": 5001,
    "control.health_listen": 5002,
    "metrics.listen": 5003,
    "events.endpoint": 5004,
    "events.replay_endpoint": 5005,
    "nvmeof.listen": 5006,
    "cluster.listen": 5007,  # it serves only holders of the cluster's key
}
OUTGOING = {"tracing.endpoint", "backup.s3_endpoint"}


class Caller(NamedTuple):
    machine: str
    user: int
    certificate: str
    rights: set[str]
    seen_as: str = ""


HOST = {PROBE, DATA}
OPERATOR = {*HOST, ADMINISTRATION}
WITHOUT_TLS = {
    "the agent's user": Caller("agent", OWN_USER, "", {*OPERATOR, LIST}),
    "root": Caller("agent", 0, "", {*OPERATOR, LIST}),
    "a trusted user": Caller("agent", NAMED_USER, "", {*HOST, LIST}),
    "another user": Caller("agent", OTHER_USER, "", {PROBE}, f"user {OTHER_USER}"),
    "root on a trusted host": Caller("trusted", 0, "", {*HOST, LIST}),
    "root on another host": Caller("other", 0, "", {PROBE}, "the host 10.77.3.2"),
}
WITH_TLS = {
    "the agent's certificate": Caller("agent", OWN_USER, "agent", {*OPERATOR, LIST}),
    "an operator's certificate": Caller("other", 0, "olga", OPERATOR, "the host 10.77.3.2"),
    "a host's certificate": Caller("other", 0, "gpu1", HOST, "the host 10.77.3.2"),
    "root with a host's certificate": Caller("agent", 0, "gpu1", {*HOST, LIST}),
    "a trusted host without a certificate": Caller("trusted", 0, "", {LIST}),
}


def as_user(number):
    """The capability lets that user read root's Python and the compiled kernels."""
    ids = f"--reuid={number}", f"--regid={number}", "--clear-groups"
    return ["setpriv", *ids, "--inh-caps=+dac_override", "--ambient-caps=+dac_override"]


def addresses_at(host):
    ports = {name: f"{host}:{port}" for name, port in PORTS.items()}
    ports |= {name: f"tcp://{ports[name]}" for name in ports if name.startswith("events")}
    nvme = ports["nvmeof.listen"]
    return ports | {"nvmeof.listen": [f"tcp://{nvme}", f"rdma://{nvme}"]}


@contextmanager
def serving(lab, folder, has_tls):
    add_key(folder / "keys")
    settings = addresses_at(lab.servers[0].ipv4) | {
        "cluster.key_file": str(folder / "keys"),
        "store.capacity_bytes": "32MiB",
        "data.workers": 1,
        "device.transports": ["shm", "tcp", "udp"],
        "security.trusted_users": [NAMED_USER],
    }
    if has_tls:
        make_certificates(folder, [lab.servers[0].ipv4], ["gpu1"], operator_names=["olga"])
        settings["security.tls_directory"] = str(folder / "agent")
        settings["nvmeof.allow_unauthenticated"] = True
        settings["device.shared_directory"] = str(folder)
    options = [f"--set={name}={json.dumps(value)}" for name, value in settings.items()]
    # The agent's own address is trusted too, which must admit none of its machine's users.
    options.append(f"--trust={lab.host.ipv4}/24,{lab.servers[0].ipv4}")
    with closing(
        launch_agent(lab.servers[0], "agent", *options, prefix=as_user(OWN_USER))
    ) as agent:
        try:
            agent.wait_ready()
            yield agent
        finally:
            print(agent.log())
            agent.kill()


def run(machine, *command):
    environment = agent_environment()
    environment["PYTHONPATH"] += f"{os.pathsep}{ROOT}"
    with inside(machine.path):
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def print_methods(target, tls_directory):
    """Print all methods that the agent's reflection lists."""
    with open_channel(target, tls_directory) as channel:
        stub = reflection_pb2_grpc.ServerReflectionStub(channel)

        def ask(**question):
            request = reflection_pb2.ServerReflectionRequest(**question)
            return next(stub.ServerReflectionInfo(iter([request])))

        for service in ask(list_services="").list_services_response.service:
            files = ask(file_containing_symbol=service.name).file_descriptor_response
            file = descriptor_pb2.FileDescriptorProto.FromString(files.file_descriptor_proto[0])
            [found] = [each for each in file.service if service.name.endswith(f".{each.name}")]
            print(*(f"/{service.name}/{method.name}" for method in found.method))


def need_of(attempt):
    return NEED_OF[attempt.rpartition(".")[2]]


def can_try(caller, attempt):
    """Shared memory and the emulator's connection manager serve one user of one machine."""
    if attempt == "nvme/rdma":
        return (caller.machine, caller.user) == ("agent", OWN_USER)
    return attempt != "shm" or caller.user == OWN_USER or DATA not in caller.rights


def require_verdict(caller, attempt, outcome, has_tls):
    need = need_of(attempt)
    if need == NOTHING or need in caller.rights:
        assert outcome == SERVED, attempt
    elif has_tls and not caller.certificate and need != LIST:  # the handshake fails
        assert outcome.startswith((REFUSED, "AgentUnreachableError")), attempt
    else:
        assert outcome.startswith(REFUSED), attempt
        if need == ADMINISTRATION and DATA in caller.rights:
            assert "kvlane certs --operator" in outcome, attempt
        elif not attempt.startswith("nvme"):  # a status of NVMe has no text
            assert f"does not serve {caller.seen_as}" in outcome, attempt
            assert "security.trusted_" in outcome, attempt


@pytest.mark.slow
@pytest.mark.hard
@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
def test_each_caller_gets_its_verdict_at_each_port(has_tls, subtests, tmp_path, monkeypatch):
    # Emulated RDMA listeners claim their addresses there, whatever their network namespace.
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with new_lab(servers=2) as lab, serving(lab, tmp_path, has_tls) as agent:
        machines = {"agent": lab.servers[0], "trusted": lab.host, "other": lab.servers[1]}
        ports = addresses_at(lab.servers[0].ipv4)
        own = ports["control.listen"], str(tmp_path / "agent") if has_tls else ""
        program = f"from {__spec__.name} import print_methods; print_methods{own}"
        methods = run(machines["agent"], sys.executable, "-c", program).split()
        attempts = [*methods, *(name for name in NEED_OF if name[0].islower())]
        assert {each.rpartition(".")[2] for each in attempts} == NEED_OF.keys()
        listening = run(machines["agent"], "ss", "--listening", "--tcp", "--numeric", "--no-header")
        assert {int(port) for port in re.findall(r":(\d+) ", listening)} == {*PORTS.values()}
        streams = run(machines["agent"], "ss", "--listening", "--family=unix", "--no-header")
        assert not re.findall(r"u_str .* @", streams), "any user reaches an abstract socket"

        for name, caller in (WITH_TLS if has_tls else WITHOUT_TLS).items():
            with subtests.test(name):
                told = {
                    "ports": ports,
                    "tls_directory": caller.certificate and str(tmp_path / caller.certificate),
                    "methods": methods,
                    "wanted": [each for each in attempts if can_try(caller, each)],
                }
                visitor = sys.executable, "-m", "tests.support.networks.visitor", json.dumps(told)
                outcomes = run(machines[caller.machine], *as_user(caller.user), *visitor)
                for attempt, outcome in json.loads(outcomes).items():
                    require_verdict(caller, attempt, outcome, has_tls)

        status = sys.executable, "-m", "kvlane_tools.command_line.main", "status", own[0], "--json"
        status += (f"--tls-directory={own[1]}",)
        last = "10.77.1.2 (its TLS handshake failed)" if has_tls else "10.77.3.2"
        wait_until(lambda: last in run(machines["agent"], *status))
        report = json.loads(run(machines["agent"], *status))
        assert f"the host {last}" in report["conditions"]["callers_refused"]
        assert report["device_counters"]["security_refused_callers"] > 0
        assert "refused: the host 10.77.3.2" in agent.log()


def test_each_setting_that_listens_and_each_transport_has_a_verdict():
    config = AgentConfig()
    sections = [each.name for each in fields(config) if each.name != "tenants"]
    names = {f"{at}.{each.name}" for at in sections for each in fields(getattr(config, at))}
    addresses = {name for name in names if name.endswith(("listen", "endpoint"))}
    assert addresses == {*PORTS, *OUTGOING}
    # A card's queue pairs are connected by OpenSession, as those of the udp link are.
    assert set(TRANSPORTS) - NEED_OF.keys() == {"rdma"}
