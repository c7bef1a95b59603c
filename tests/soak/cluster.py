"""Eight real agents in network namespaces: ``python -m tests.soak.cluster --help``. Needs root.

``faults`` replays a trace while one agent is killed, one frozen, and one cut off and healed.
``repair`` measures how long the directory is incomplete after an agent with 100,000 blocks is lost.
All namespaces are private to this program and end with it.
"""

from __future__ import annotations

import argparse
import json
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, closing
from pathlib import Path

import numpy as np

import host_driver
from dpu_agent.base.report.line_chart import as_svg
from kvlane_tools.cluster.local import LocalAgent, LocalCluster
from kvlane_tools.cluster.replay import BLOCK_BYTES, ClusterReplay
from kvlane_tools.replay.workload import Workload
from kvlane_tools.report.terminal import terminal_text
from tests.interop import network
from tests.support.networks.network_namespaces import run_ip

AGENTS, BLOCKS_EACH = 8, 100_000
SUBNET = "192.168.78"
MTU = ("mtu", "4500")


def add_agent(
    cluster: LocalCluster, number: int, *options: str, prefix: tuple[str, ...] = ()
) -> LocalAgent:
    """Start an agent in a new namespace on the bridge."""
    keeper = subprocess.Popen(
        ["unshare", "--net", "sh", "-c", "echo; exec sleep infinity"], stdout=subprocess.PIPE
    )
    keeper.stdout.readline()
    port, host = f"port{number}", f"{SUBNET}.{10 + number}"
    run_ip(
        "link", "add", port, *MTU, "type", "veth", "peer", "wire", *MTU, "netns", str(keeper.pid)
    )
    run_ip("link", "set", port, "master", "switch", "up")
    inside = ["nsenter", "--net", f"--target={keeper.pid}"]
    steps = f"address add {host}/24 dev wire\nlink set wire up\nlink set lo up\n"
    subprocess.run([*inside, "ip", "-batch", "-"], input=steps, text=True, check=True)
    return cluster.add(*options, f"--trust={SUBNET}.0/24", host=host, prefix=[*inside, *prefix])


def add_bridge() -> None:
    """The hosts sit on the bridge itself."""
    run_ip("link", "set", "lo", "up")
    run_ip("link", "add", "switch", "address", "52:54:00:78:00:01", *MTU, "up", "type", "bridge")
    run_ip("address", "add", f"{SUBNET}.1/24", "dev", "switch")


def start(undo: ExitStack, *options: str) -> LocalCluster:
    """The bridge and all agents."""
    add_bridge()
    cluster = undo.enter_context(closing(LocalCluster(*options)))
    for number in range(AGENTS):
        add_agent(cluster, number)
    cluster.settle()
    return cluster


def faults(options: argparse.Namespace, shared: str, undo: ExitStack) -> bool:
    """The cut-off agent goes on serving its own host."""
    cluster = start(undo, shared, f"--block-bytes={BLOCK_BYTES}", "--capacity=256MiB")
    killed, frozen, cut, *_ = cluster.agents
    replay = ClusterReplay(cluster.agents, undo)

    def send(agent: LocalAgent, number: signal.Signals, word: str) -> str:
        if agent in replay.hosts:
            replay.retire(agent)
        agent.process.send_signal(number)
        return word

    def route(verb: str, word: str) -> str:
        for other in cluster.running():
            for near, far in ((cut, other), (other, cut)) if other is not cut else ():
                inside = ["nsenter", "--net", f"--target={near.process.pid}"]
                blackhole = ["blackhole", far.address.partition(":")[0]]
                subprocess.run([*inside, "ip", "route", verb, *blackhole], check=True)
        return word

    events = {
        4: lambda: send(killed, signal.SIGKILL, "kill"),
        7: lambda: send(frozen, signal.SIGSTOP, "freeze"),
        10: lambda: send(frozen, signal.SIGCONT, "thaw"),
        13: lambda: route("add", "cut"),
        17: lambda: route("del", "heal"),
    }
    replay.run(Workload(options.trace, options.requests, 0), options.seconds, events)
    cluster.settle()
    is_right, line = replay.verdict()
    print(terminal_text(replay.table()), line, "members and directory agree again", sep="\n")
    for name, chart in replay.charts() if options.charts else ():
        (options.charts / f"cluster-{name}.svg").write_text(as_svg(chart))
    return is_right and len(cluster.running()) == AGENTS - 1


def repair(_: argparse.Namespace, shared: str, undo: ExitStack) -> bool:
    """The first agent is lost, which is also a seed."""
    cluster = start(undo, shared, "--block-bytes=64", f"--capacity={64 * BLOCKS_EACH}")
    for number, agent in enumerate(cluster.agents):
        keys = np.random.default_rng(number).integers(256, size=(BLOCKS_EACH, 32), dtype=np.uint8)
        with host_driver.connect_sync(agent.control) as dpu:
            assert dpu.store(keys, np.zeros((BLOCKS_EACH, 64), np.uint8)).ok.all()
    cluster.settle()
    begin_s = time.monotonic()
    cluster.agents[0].kill()
    cluster.wait_for(lambda figures: any(each["dead_members"] for each in figures))
    found = {"declared_dead_s": round(time.monotonic() - begin_s, 1)}
    cluster.settle()
    found["complete_s"] = round(time.monotonic() - begin_s, 1)
    figures = [agent.figures() for agent in cluster.running()]
    print(json.dumps(found | {"entries": sum(each["directory_entries"] for each in figures)}))
    return all(each["held_blocks"] == BLOCKS_EACH for each in figures)


def main() -> int:
    """Exit code 0 when the cluster has kept its promises."""
    parser = argparse.ArgumentParser(prog="python -m tests.soak.cluster", description=__doc__)
    parser.add_argument("story", choices=("faults", "repair"))
    parser.add_argument("--trace", type=Path, help="synthetic chat by default")
    parser.add_argument("--requests", type=int, help="all by default")
    parser.add_argument("--seconds", type=float, default=100, help="the least time of the replay")
    parser.add_argument("--charts", type=Path, metavar="FOLDER", help="write SVG files there")
    parser.add_argument("--mirror-members", type=int, default=0, help="0 acts as a large cluster")
    options = parser.parse_args()
    if not network.is_inside():
        return network.run_inside("tests.soak.cluster", sys.argv[1:])
    network.stop_on_sigterm()
    shared = f"--set=cluster.shared={{mirror_members: {options.mirror_members}}}"
    with ExitStack() as undo:
        return (
            0 if {"faults": faults, "repair": repair}[options.story](options, shared, undo) else 1
        )


if __name__ == "__main__":
    sys.exit(main())
