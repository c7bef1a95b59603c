"""A firewall that refuses connections does not make a running node look stopped."""

from __future__ import annotations

import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest

import host_driver
from host_driver import DriverConfig, KeyStatus
from host_driver.cluster import ClusterClient
from kvlane.base.settings.config import parse_endpoint
from kvlane.control.tls import make_certificates
from kvlane_tools.cluster.local import is_settled
from tests.support.cluster.clusters import cluster_of, keys_of, store
from tests.support.networks.network_namespaces import cable
from tests.support.repository import ROOT
from tests.support.requirements import lacking
from tests.support.waiting import wait_until

KEYS = keys_of(1, 4)
ADDRESSES = ["10.77.0.1", "10.77.0.2"]
RULES = {
    "port": ["meta l4proto {{ tcp, udp }} th dport {{ {ports} }} reject"],
    "port with resets": [
        "tcp dport {{ {ports} }} reject with tcp reset",
        "udp dport {{ {ports} }} reject",
    ],
    "all": ["reject"],
    "all with resets": ["meta l4proto tcp reject with tcp reset", "reject"],
}
_PAST_A_KEEPALIVE_S = 12


def reject(rules: str, ports: str, *prefixes: list[str]) -> None:
    lines = ["add table ip wall", "add chain ip wall in { type filter hook input priority 0; }"]
    # The answers of the other machine's firewall pass.
    passing = ["meta l4proto icmp accept", "tcp flags & rst == rst accept"]
    for rule in passing + RULES[rules]:
        lines.append(f"add rule ip wall in iifname wire {rule.format(ports=ports)}")
    for prefix in prefixes:
        # Else the answers to gossip leave none for connections.
        subprocess.run(
            [*prefix, "sh", "-c", "echo 0 >/proc/sys/net/ipv4/icmp_ratemask"], check=True
        )
        subprocess.run([*prefix, "nft", "\n".join(lines)], check=True)


def delete_behind_a_firewall(other_host: str, rules: str, tls: str) -> None:
    """This runs in the asker's network namespace."""
    there = ["ip", "netns", "exec", other_host]
    security = f"--set=security.tls_directory={tls}" if tls else "--trust=10.77.0.0/24"
    with cluster_of(0, security, "--set=cluster.network=local") as cluster:
        asker = cluster.add(host=ADDRESSES[0])
        holder = cluster.add(host=ADDRESSES[1], prefix=there)
        config = DriverConfig(tls_directory=tls)

        def figures(agent):
            return dict(ClusterClient(agent.control, 60_000, tls_directory=tls).view().figures)

        def delete() -> set[int]:
            with host_driver.connect_sync(asker.control, config=config) as dpu:
                return set(dpu.delete(KEYS).tolist())

        with host_driver.connect_sync(holder.control, config=config) as dpu:
            store(dpu, KEYS)
        wait_until(lambda: is_settled([figures(asker), figures(holder)]))
        reject(rules, ", ".join(e.address.rpartition(":")[2] for e in (asker, holder)), [], there)
        wait_until(lambda: figures(asker)["dead_members"] == 1)
        with pytest.raises(ConnectionRefusedError):
            socket.create_connection(parse_endpoint(holder.address))
        time.sleep(_PAST_A_KEEPALIVE_S)
        assert delete() == {KeyStatus.ABORTED}

        for prefix in [], there:
            subprocess.run([*prefix, "nft", "delete table ip wall"], check=True)
        wait_until(lambda: figures(asker)["alive_members"] == 2)
        wait_until(lambda: KeyStatus.ABORTED not in delete())
        wait_until(lambda: figures(asker)["watched_members"] == 1)
        holder.kill()
        wait_until(lambda: delete() == {KeyStatus.NOT_FOUND})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("rules", "has_tls"), [*((each, False) for each in RULES), ("port with resets", True)]
)
def test_a_delete_is_aborted_behind_a_firewall_and_confirmed_after_a_kill(
    rules: str, has_tls: bool, tmp_path: Path
) -> None:
    if shutil.which("nft") is None:
        lacking("nft is not installed; it is of Debian's package nftables")
    make_certificates(tmp_path, ADDRESSES, [])
    tls = str(tmp_path / "agent") if has_tls else ""
    with cable() as (one, other):
        call = f"delete_behind_a_firewall{other.name, rules, tls}"
        program = f"from tests.integration.cluster.{Path(__file__).stem} import *; {call}"
        inside = ["ip", "netns", "exec", one.name]
        subprocess.run([*inside, sys.executable, "-c", program], cwd=ROOT, check=True)
