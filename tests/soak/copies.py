"""Six real agents with two copies: ``python -m tests.soak.copies --help``. Needs root and etcd.

``destroy`` replays a trace with persistent stores, commits and deletions, and destroys two agents
with their files in turn. ``partitions`` has all members commit to one conversation while the
network splits, and checks the history. With ``--planted-bug`` the agents ignore etcd, so it fails.
"""

from __future__ import annotations

import argparse
import itertools
import json
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from pathlib import Path
from random import Random

import numpy as np
from aetcd import rpc

import host_driver
from host_driver import KeyStatus, errors
from host_driver.cluster import ClusterClient
from kvlane_tools.cluster.local import LocalAgent, LocalCluster
from kvlane_tools.replay.payload import fill, verify
from kvlane_tools.replay.workload import Workload
from tests.interop import network
from tests.soak.cluster import SUBNET, add_agent, add_bridge
from tests.support.cluster.clusters import await_repair, destroy
from tests.support.cluster.commit_histories import commit_once, faults_of
from tests.support.cluster.etcd_server import etcd
from tests.support.conversations import chats

AGENTS, BLOCK_BYTES, CONVERSATIONS = 6, 4096, 24
IGNORES_ETCD = """
import sys
from dpu_agent.cluster.conversations import heads
async def get(*_): return heads.Head()
async def replace(*_): return True
heads.Heads.get, heads.Heads.replace = get, replace
del sys.argv[: [each.startswith("--listen") for each in sys.argv].index(True) - 1]
from kvlane_tools.command_line.emulate import emulate
emulate()
"""


def start(
    undo: ExitStack, prefix: tuple[str, ...] = (), *, has_etcd: bool = True
) -> tuple[LocalCluster, Path]:
    add_bridge()
    folder, address = Path(undo.enter_context(tempfile.TemporaryDirectory())), f"{SUBNET}.1:2379"
    common = ["--set=cluster.shared={copies: 2}"]
    if has_etcd:
        channel = undo.enter_context(etcd(folder / "etcd", f"http://{address}"))
        put = rpc.PutRequest(key=b"/kvlane/settings", value=b"{copies: 2}")
        rpc.KVStub(channel).Put(put, timeout=60, wait_for_ready=True)
        common.append(f"--set=cluster.etcd={address}")
    sizes = "--capacity=64MiB", "--nvme-capacity=2GiB", "--nvme-segment=16MiB"
    cluster = undo.enter_context(closing(LocalCluster(*common, *sizes, "--block-bytes=8192")))
    for number in range(AGENTS):
        (folder / str(number)).mkdir()
        own = f"--nvme={folder / str(number)}", f"--set=cluster.zone={'abc'[number % 3]}"
        add_agent(cluster, number, *own, prefix=prefix)
    cluster.settle()
    return cluster, folder


class Promises:
    """Serves requests through all agents in turn, and notes what they have acknowledged."""

    def __init__(self, cluster: LocalCluster, undo: ExitStack) -> None:
        self.hosts = {agent: undo.enter_context(chats.host(agent)) for agent in cluster.agents}
        self.kept, self.deleted, self.counts = set(), set(), Counter()
        self.said = {str(number): [] for number in range(CONVERSATIONS)}
        self._numbers = itertools.count()

    def serve(self, names: list[int]) -> None:
        number = next(self._numbers)
        dpu = list(self.hosts.values())[number % len(self.hosts)]
        if new := [name for name in names if name not in self.kept and name not in self.deleted]:
            fill(blocks := np.empty((len(new), BLOCK_BYTES), np.uint8), keys := keys_named(new))
            ok = dpu.store(keys, blocks, persistent=True).ok
            self.kept.update(itertools.compress(new, ok))
            self.counts["stores not acknowledged"] += int((~ok).sum())
        if number % 10 == 0 and new:
            self.kept.discard(new[-1])
            self.deleted.add(new[-1])
            is_aborted = dpu.delete(keys_named(new[-1:]))[0] == KeyStatus.ABORTED
            self.counts["deletions aborted" if is_aborted else "deletions confirmed"] += 1
            if is_aborted:
                self.deleted.discard(new[-1])
        if number % 5 == 0:
            self._commit(dpu, str(number // 5 % CONVERSATIONS), number)

    def _commit(self, dpu: host_driver.SyncDpu, name: str, seed: int) -> None:
        try:
            chat = dpu.conversation(name)
            if (read := chat.read()).is_whole:
                assert read.tokens.tolist()[: len(self.said[name])] == self.said[name], name
                self.said[name] = read.tokens.tolist() + chats.say(chat, seed, 20)
                self.counts["commits"] += 1
        except (errors.ConversationUnavailableError, errors.StaleVersionError):
            self.counts["commits not acknowledged"] += 1

    def count_short(self, agent: LocalAgent) -> int:
        """Count the blocks with fewer than two holders, among every tenth."""
        client, keys = ClusterClient(agent.control), keys_named(sorted(self.kept)[::10])
        return sum(len(client.locate(key.tobytes()).holders) < 2 for key in keys)

    def losses(self) -> dict[str, int]:
        batches = np.array_split(keys_named(sorted(self.kept)), len(self.kept) // 512 + 1)
        lost = 0
        for dpu, some in itertools.product(self.hosts.values(), batches):
            result = dpu.retrieve(some, blocks := np.zeros((len(some), BLOCK_BYTES), np.uint8))
            lost += (wrong := verify(blocks, some))
            if wrong:  # a read that runs out of time misses too
                time.sleep(10)
                print(f"{result}; 10 s later: {dpu.retrieve(some, blocks)}", file=sys.stderr)
        gone = keys_named(sorted(self.deleted))
        back = sum(int(each.exist(gone).sum()) for each in self.hosts.values())
        short = [
            n
            for n, said in self.said.items()
            if chats.heard(dpu.conversation(n))[: len(said)] != said
        ]
        return {
            "blocks lost": lost,
            "deleted blocks back": back,
            "conversations cut short": len(short),
        }


def keys_named(names: list[int]) -> np.ndarray:
    return (np.array(names, np.uint64) + 1).repeat(4).view(np.uint8).reshape(-1, 32)


def destroy_two(options: argparse.Namespace, undo: ExitStack) -> bool:
    """Requests go on during each repair. The lost machine's address answers nothing."""
    (cluster, folder), rng = start(undo, has_etcd=not options.without_etcd), Random(options.seed)
    promises, requests = (
        Promises(cluster, undo),
        Workload(options.trace, options.requests, 0).requests(),
    )
    part, waiter = options.requests // 4, undo.enter_context(ThreadPoolExecutor(1))

    def timed_repair(began_s: float, dead: int) -> dict[str, float]:
        cluster.wait_for(
            lambda rows: all(e["dead_members"] + e["left_members"] == dead for e in rows)
        )
        declared_s = time.monotonic() - began_s
        await_repair(cluster)
        return {
            "declared_dead_s": round(declared_s, 1),
            "repaired_s": round(time.monotonic() - began_s, 1),
        }

    short = 0
    for dead, lost in enumerate(rng.sample(cluster.agents, 2), 1):
        for request in itertools.islice(requests, part):
            promises.serve(list(request.block_ids))
        promises.hosts.pop(lost).close()
        before = {agent: agent.figures()["repaired_blocks_total"] for agent in promises.hosts}
        subprocess.run(
            ["ip", "link", "set", f"port{cluster.agents.index(lost)}", "down"], check=True
        )
        destroy(lost, folder / str(cluster.agents.index(lost)))
        repair = waiter.submit(timed_repair, time.monotonic(), dead)
        for request in itertools.islice(requests, part):
            promises.serve(list(request.block_ids))
            if repair.done() or time.sleep(0.1):
                break
        times = repair.result()
        blocks = sum(a.figures()["repaired_blocks_total"] - count for a, count in before.items())
        print(
            json.dumps({"destroyed": lost.address, **times, "repaired_blocks": blocks}), flush=True
        )
        short += promises.count_short(cluster.running()[0])
        ClusterClient(cluster.running()[0].control).forget(lost.address)
    cluster.settle()
    losses = promises.losses() | {"sampled blocks without a replica": short}
    print(json.dumps({"persistent blocks": len(promises.kept), **promises.counts, **losses}))
    return not any(losses.values())


def cut(sides: list[list[LocalAgent]], verb: str) -> None:
    for near, far in itertools.chain(*(itertools.product(*each) for each in (sides, sides[::-1]))):
        inside, host = (
            ["nsenter", "--net", f"--target={near.process.pid}"],
            far.address.partition(":")[0],
        )
        subprocess.run([*inside, "ip", "route", verb, "blackhole", host], check=True)


def partitions(options: argparse.Namespace, undo: ExitStack) -> bool:
    """Each side reaches etcd and its hosts, and is large enough for two copies."""
    cluster, _ = start(undo, (sys.executable, "-c", IGNORES_ETCD) * options.planted_bug)
    rng, marks, stop, history = Random(options.seed), itertools.count(1), threading.Event(), []

    def write(agent: LocalAgent) -> None:
        with chats.host(agent, operation_timeout_ms=8000) as dpu:
            while not stop.wait(rng.uniform(0, 0.4)):
                history.extend(filter(None, [commit_once(dpu, "one", next(marks))]))

    with ThreadPoolExecutor(AGENTS) as threads:
        writers = [threads.submit(write, agent) for agent in cluster.agents]
        try:
            for _ in range(options.partitions * (4 if options.planted_bug else 1)):
                time.sleep(4)
                if options.planted_bug and "forked" in next(faults_of([*history], ()), ""):
                    break  # only in some partitions do both sides come to commit
                mixed, size = rng.sample(cluster.agents, AGENTS), rng.randint(2, 4)
                cut(sides := [mixed[:size], mixed[size:]], "add")
                time.sleep(rng.uniform(12, 20))
                cut(sides, "del")
                cluster.wait_for(lambda rows: all(e["alive_members"] == AGENTS for e in rows))
            time.sleep(4)
        finally:
            stop.set()
    for writer in writers:
        writer.result()
    cluster.settle()
    time.sleep(3)
    with chats.host(cluster.agents[0]) as dpu:
        faults = list(faults_of(history, chats.heard(dpu.conversation("one"))))
    forked = sum(chats.figure(agent, "forked") for agent in cluster.agents)
    print(
        json.dumps(
            {**Counter(each.outcome for each in history), "forked": forked, "faults": faults[:3]}
        )
    )
    return bool(faults) == options.planted_bug


def main() -> int:
    """Exit code 0 when the cluster has kept its promises, or the planted bug was found."""
    parser = argparse.ArgumentParser(prog="python -m tests.soak.copies", description=__doc__)
    parser.add_argument("story", choices=("destroy", "partitions"))
    parser.add_argument("--trace", type=Path, help="synthetic chat by default")
    parser.add_argument("--requests", type=int, default=4000)
    parser.add_argument("--partitions", type=int, default=6)
    parser.add_argument("--planted-bug", action="store_true")
    parser.add_argument("--without-etcd", action="store_true", help="for destroy")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    if not network.is_inside():
        return network.run_inside("tests.soak.copies", sys.argv[1:])
    network.stop_on_sigterm()
    with ExitStack() as undo:
        return (
            0
            if {"destroy": destroy_two, "partitions": partitions}[options.story](options, undo)
            else 1
        )


if __name__ == "__main__":
    sys.exit(main())
