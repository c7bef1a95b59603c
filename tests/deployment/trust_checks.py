"""An agent with the chart's arguments starts, passes its probes, and serves whom the values name.

It runs without the image, in network namespaces of its own.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest

from dpu_agent.security.cluster_key_file import add_key
from kvlane.control.tls import make_certificates
from kvlane_tools.bench.lab import Lab, LabMachine, inside
from tests.deployment.tools import pod_of, tool, variables_of
from tests.support.networks.network_layouts import new_lab
from tests.support.waiting import wait_until

_KVLANE = Path(sys.executable).with_name("kvlane")
_SMALL = {"config": {"store": {"capacity_bytes": "64MiB"}, "data": {"workers": 1}}}
_A_SET = {"statefulSet": {"enabled": True, "keySecret": "keys"}}
_TLS = {"tlsSecret": "tls"}


@pytest.fixture
def lab(tmp_path: Path) -> Iterator[Lab]:
    """Its first servers run agents, and the last is a stranger. The Secrets lie in ``tmp_path``."""
    with new_lab(3) as lab:
        names = ["127.0.0.1", *(each.ipv4 for each in lab.servers)]
        make_certificates(tmp_path / "certificates", names, ["gpu"])
        (tmp_path / "tls").symlink_to(tmp_path / "certificates/agent")
        (tmp_path / "keys").mkdir()
        add_key(tmp_path / "keys/cluster.keys")
        yield lab


@contextmanager
def serving(machine: LabMachine, values: Any, folder: Path, seed: str) -> Iterator[Any]:
    """Run the pod's agent, with an address for the Service's name. Yield the pod's container."""
    pod, text = pod_of(_SMALL | values)
    (folder / "agent.yaml").write_text(text)
    variables = {
        name: re.sub("/(etc|run)/kvlane", str(folder), text).replace("kv-members.default.svc", seed)
        for name, text in variables_of(pod, machine.ipv4).items()
    }
    words = _KVLANE, *pod["containers"][0]["args"], "--ready-json"
    with inside(machine.path):
        agent = subprocess.Popen(words, env=os.environ | variables, stdout=subprocess.PIPE)
    with agent:
        try:
            assert agent.stdout.readline(), "the agent has not started"
            yield pod["containers"][0]
        finally:
            agent.kill()


def kvlane(machine: LabMachine, *words: object, fails: bool = False) -> str:
    with inside(machine.path):
        return tool(_KVLANE, *words, fails=fails)


def gets_metrics(machine: LabMachine, address: str) -> bool:
    with inside(machine.path), ExitStack() as undo:
        undo.callback((connection := HTTPConnection(address, 9464)).close)
        try:
            connection.request("GET", "/metrics")
        except ConnectionRefusedError:
            return False
        return b"kvlane_sessions" in connection.getresponse().read()


@pytest.mark.parametrize("kind", [{}, _A_SET], ids=["DaemonSet", "StatefulSet"])
@pytest.mark.parametrize(("has_tls", "has_network"), [(True, False), (False, True), (True, True)])
def test_the_pod_serves_whom_the_values_name(
    kind: Any, has_tls: bool, has_network: bool, lab: Lab, tmp_path: Path
) -> None:
    node, stranger = lab.servers[0], lab.servers[-1]
    values = kind | {"trustedNetworks": [lab.host.ipv4] * has_network} | (_TLS if has_tls else {})
    target = f"--target={node.ipv4}:50057"
    of_host = [target, *[f"--tls-directory={tmp_path}/certificates/gpu"] * has_tls]
    with serving(node, values, tmp_path, node.ipv4) as container:
        assert "serving" in kvlane(lab.host, "status", "--wait", *of_host)
        for name in "startupProbe", "readinessProbe", "livenessProbe":
            probe = container[name]["grpc"]
            asked = f"{node.ipv4}:{probe.pop('port')}", "grpc.health.v1.Health/Check"
            with inside(stranger.path):
                assert '"SERVING"' in tool("grpcurl", "-plaintext", "-d", json.dumps(probe), *asked)
        assert "administer" in kvlane(lab.host, "clear", "--yes", *of_host, fails=True)
        kvlane(node, "clear", "--yes", *[f"--tls-directory={tmp_path}/tls"] * has_tls)
        kvlane(lab.host if has_tls else stranger, "status", target, fails=True)
        assert gets_metrics(lab.host, node.ipv4) == has_network
        assert not gets_metrics(stranger, node.ipv4)
        assert gets_metrics(node, "127.0.0.1")


@pytest.mark.parametrize("has_tls", [True, False])
def test_pods_form_a_cluster_and_may_run_their_hook(
    has_tls: bool, lab: Lab, tmp_path: Path
) -> None:
    """The values name no pod: the nodes know each other by the cluster's key."""
    first, second, _ = lab.servers
    values = _A_SET | (_TLS | {"trustedNetworks": []} if has_tls else {})
    tls = [f"--tls-directory={tmp_path}/tls"] * has_tls

    def alive_members() -> int:
        return json.loads(kvlane(second, "cluster", "status", "--json", *tls))["alive_members"]

    with (
        serving(first, values, tmp_path, first.ipv4),
        serving(second, values, tmp_path, first.ipv4) as container,
    ):
        wait_until(lambda: alive_members() == 2)
        kvlane(first, "replay", "--target=127.0.0.1:50057", "--requests=3", *tls)
        _, *hook = container["lifecycle"]["preStop"]["exec"]["command"]
        kvlane(second, *hook, *tls)
        assert json.loads(kvlane(first, "cluster", "drain", "--json", *tls))["handed_blocks"]
