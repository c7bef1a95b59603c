"""A member that cannot work with its cluster names the cause, and a healthy one names none."""

from __future__ import annotations

import socket
import socketserver
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
from click.testing import CliRunner

from dpu_agent.security.cluster_key_file import add_key
from host_driver.cluster import ClusterClient
from host_driver.control import ControlClient
from kvlane.control.tls import make_certificates
from kvlane_tools.cluster.local import LocalAgent, LocalCluster
from kvlane_tools.command_line.main import main
from kvlane_tools.ports import reserved_port
from tests.support.agent.metrics_page import scrape
from tests.support.cluster.clusters import (
    cluster_of,
    command,
    conditions_of,
    shared,
    wait_for_cause,
)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

BEHIND, IN_FRONT = "127.0.0.2", "127.0.0.3"


def add(cluster: LocalCluster, seeds: str, *options: str) -> LocalAgent:
    return cluster.add(f"--set=cluster.seeds=[{seeds}]", *options)


def rows_of_status(agent: LocalAgent) -> dict[str, str]:
    lines = CliRunner().invoke(main, ["status", agent.control]).output.splitlines()
    return {line.split()[0]: line.split(None, 1)[-1].strip() for line in lines if line[:1].strip()}


def copy_stream(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            sink.sendall(data)
        sink.shutdown(socket.SHUT_WR)


@contextmanager
def firewall(passes: str) -> Iterator[list[str]]:
    """The options of a member that others reach through a relay of only one protocol."""

    class Relay(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            if passes == "udp":
                self.request[1].sendto(self.request[0], (BEHIND, port))
                return
            with suppress(OSError), socket.create_connection((BEHIND, port)) as inner:
                threading.Thread(None, copy_stream, args=(inner, self.request), daemon=True).start()
                copy_stream(self.request, inner)

    kind = socketserver.UDPServer if passes == "udp" else socketserver.ThreadingTCPServer
    with reserved_port() as port, kind((IN_FRONT, port), Relay) as relay:
        relay.daemon_threads = True
        threading.Thread(target=relay.serve_forever, args=(0.05,)).start()
        try:
            yield [f"--set=cluster.listen={BEHIND}:{port}", f"--set=cluster.advertise={IN_FRONT}"]
        finally:
            relay.shutdown()


def test_each_blocked_port_and_a_missing_seed_are_named() -> None:
    with (
        firewall("tcp") as tcp_only,
        firewall("udp") as udp_only,
        reserved_port(2) as port,
        cluster_of(0) as cluster,
    ):
        own, nobody = f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}"
        first = add(cluster, f"{own}, {nobody}", f"--set=cluster.listen={own}")
        lone, hub = add(cluster, nobody), add(cluster, "")
        no_udp, no_tcp = add(cluster, hub.address, *tcp_only), add(cluster, hub.address, *udp_only)
        no_data = add(cluster, hub.address, "--set=cluster.device_options={faults: drop=1}")
        wait_for_cause(no_udp, "cluster_port_blocked", f"gossip (UDP) between {no_udp.address}")
        wait_for_cause(hub, "cluster_port_blocked", f"TCP to {no_tcp.address} fails (Connection")
        wait_for_cause(no_data, "cluster_port_blocked", "over the data path from UDP 127.0.0.")
        wait_for_cause(lone, "cluster_unreachable", f"cannot reach {nobody} (Connection refused)")
        wait_for_cause(first, "cluster_unreachable", f"no deletion until seed {nobody} has")

        add(cluster, "", f"--set=cluster.listen={nobody}")
        wait_until(lambda: not conditions_of(lone) and not conditions_of(first))


def test_other_keys_or_tls_are_named_at_both_ends(tmp_path: Path) -> None:
    add_key(other_keys := tmp_path / "keys")
    make_certificates(tmp_path, ["127.0.0.1"], [])
    with cluster_of(1, "--metrics=127.0.0.1:0") as cluster:
        seed, stranger = cluster.agents[0], cluster.add(f"--set=cluster.key_file={other_keys}")
        secure = add(cluster, seed.address, f"--set=security.tls_directory={tmp_path / 'agent'}")
        wait_for_cause(seed, "cluster_refused", "alone, and refuses 127.0.0.1")
        wait_for_cause(stranger, "cluster_refused", f"{seed.address} takes no connection")
        assert scrape(stranger.metrics).value("kvlane_condition", condition="cluster_refused") == 1
        assert "condition cluster_refused: the node at" in stranger.log.read_text()
        assert "cluster_refused" in command(stranger, "status")
        rows = rows_of_status(stranger)
        assert rows["cluster"] == "this node is alone"
        assert "cluster_refused" in rows["trouble"]
        with closing(ControlClient(secure.control, tls_directory=tmp_path / "agent")) as client:
            wait_until(
                lambda: "TLS differs" in client.stats().conditions.get("cluster_refused", "")
            )

        other_keys.write_text(cluster.key_file.read_text())
        wait_until(lambda: not conditions_of(stranger) and not conditions_of(seed))
        assert rows_of_status(stranger)["cluster"].startswith("2 nodes"), (
            "the one with TLS stays out"
        )


def test_a_shared_address_and_unequal_settings_are_named() -> None:
    with reserved_port() as port, cluster_of(0) as cluster:
        one, other = (
            add(
                cluster,
                "",
                f"--set=cluster.listen={host}:{port}",
                "--set=cluster.advertise=127.0.1.1",
            )
            for host in (BEHIND, IN_FRONT)
        )
        usual = add(cluster, "")
        odd = add(cluster, usual.address, shared(directory_replicas=1), "--block-bytes=4096")
        assert ClusterClient(other.control).join([f"{BEHIND}:{port}"]) == []
        for twin in one, other:
            wait_for_cause(twin, "cluster_address_shared", f"also advertises 127.0.1.1:{port}")
        for agent, peer in (usual, odd), (odd, usual):
            names = "cluster.shared.directory_replicas"
            wait_for_cause(agent, "cluster_settings_differ", f"{peer.address} has another {names};")

        usual.process.terminate()
        wait_until(lambda: not conditions_of(odd))
        assert rows_of_status(odd)["cluster"] == "this node is alone; 1 left"
