"""``make upgrade-soak``: replace three members in turn, while hosts store persistent blocks.

After each step, NVMe values and conversations are changed through every member, and read at all.
"""

from __future__ import annotations

import argparse
import itertools
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

import numpy as np

import host_driver
from kvlane_tools.cluster.local import LocalCluster
from kvlane_tools.nvme_host import NvmeHost
from kvlane_tools.ports import reserved_port
from kvlane_tools.replay.payload import fill, verify
from tests.support.cluster.clusters import keys_of
from tests.support.conversations import chats
from tests.support.repository import ROOT

MEMBERS, BLOCK_BYTES, LOAD_S = 3, 4096, 3
_RACED_KEYS = 50
_SHOWN_LINES = 40
_DIRECTORY_LAG_S = 1
"""A cluster under load never settles, and earlier builds find NVMe values by the directory."""
SIZES = (
    f"--block-bytes={2 * BLOCK_BYTES}",
    "--capacity=2MiB",
    "--nvme-capacity=1GiB",
    "--nvme-segment=16MiB",
)
VALUES = (
    "--nvmeof=tcp://127.0.0.1:0",
    "--set=nvmeof.namespaces={kv: {id: 1, hosts: any, persistent: true}}",
)


def load(targets: list[str], seed: int, stop: threading.Event) -> tuple[np.ndarray, int]:
    """Store until ``stop``; return the acknowledged keys, and the number of the others."""
    kept, refused, blocks = [], 0, np.zeros((4, BLOCK_BYTES), np.uint8)
    with host_driver.connect_sync_with_fallback(",".join(targets)) as dpu:
        while not stop.wait(0.005):
            fill(blocks, keys := keys_of(seed := seed + MEMBERS, len(blocks)))
            kept.append(keys[dpu.store(keys, blocks, persistent=True).ok])
            refused += len(keys) - len(kept[-1])
    return np.concatenate(kept), refused


def count_lost(target: str, keys: np.ndarray) -> int:
    lost = 0
    with host_driver.connect_sync(target) as dpu:
        for some in np.array_split(keys, len(keys) // 16):
            blocks = np.zeros((len(some), BLOCK_BYTES), np.uint8)
            dpu.retrieve(some, blocks)
            lost += verify(blocks, some)
    return lost


class Changes:
    """Overwrites, deletes, commits and drops in a sound cluster, whose builds may differ."""

    def __init__(self) -> None:
        self._numbers, self._values, self._said = itertools.count(), {}, {}

    def make_and_check(self, cluster: LocalCluster) -> None:
        cluster.wait_for(
            lambda rows: all(e["alive_members"] == MEMBERS and not e["withholding"] for e in rows)
        )
        time.sleep(_DIRECTORY_LAG_S)
        self._check(cluster)
        for agent in cluster.running():
            own, number = f"name {next(self._numbers)}", next(self._numbers)
            with NvmeHost(agent.nvmeof[0]) as device, chats.host(agent) as dpu:
                for name in ("shared", own):
                    self._values[name] = b"value %d" % number
                    device.store(name.encode(), self._values[name])
                    (chat := dpu.conversation(name)).read()
                    self._said[name] = self._said.get(name, []) + chats.say(chat, number, 20)
                if len(names := [name for name in self._said if self._said[name]]) > 5:
                    device.delete(names[1].encode())
                    dpu.conversation(names[1]).drop()
                    self._values[names[1]], self._said[names[1]] = None, []
            time.sleep(_DIRECTORY_LAG_S)
            self._check(cluster)

    def overwrite_beside_readers(self, cluster: LocalCluster) -> None:
        """The oldest member stores first, and the newest again while the others read."""
        with ExitStack() as undo:
            devices = [undo.enter_context(NvmeHost(each.nvmeof[0])) for each in cluster.running()]
            threads = undo.enter_context(ThreadPoolExecutor(MEMBERS))
            keys = [b"raced %d" % next(self._numbers) for _ in range(_RACED_KEYS)]
            for key in keys:
                devices[0].store(key, b"old")
            time.sleep(_DIRECTORY_LAG_S)
            for key in keys:
                reads = [threads.submit(each.retrieve, key) for each in devices[:-1]]
                devices[-1].store(key, b"new")
                wait(reads)
                self._values[key.decode()] = b"new"
        time.sleep(_DIRECTORY_LAG_S)
        self._check(cluster)

    def _check(self, cluster: LocalCluster) -> None:
        for agent in cluster.running():
            with NvmeHost(agent.nvmeof[0]) as device, chats.host(agent) as dpu:
                for name, value in self._values.items():
                    key = name.encode()
                    assert (device.retrieve(key)[0] if device.exist(key) else None) == value, name
                for name, said in self._said.items():
                    assert chats.heard(dpu.conversation(name)) == said, name


def extract(revision: str, work: Path) -> None:
    """Write a revision's sources, without a race of b13381e that aborts its agents under load.

    NumPy overruns its result if another thread changes the mask by which it indexes.
    """
    sources = subprocess.check_output(["git", "archive", revision], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=sources, cwd=work, check=True)
    tier, mask = work / "dpu_agent/tiers/cold_tier.py", "lengths[self._promised[: len(lengths)]"
    tier.write_text(tier.read_text().replace(mask, f"{mask}.copy()"))


@contextmanager
def logs_on_failure(cluster: LocalCluster) -> Iterator[None]:
    try:
        yield
    except Exception:
        for number, agent in enumerate(cluster.agents):
            build = "old" if number < MEMBERS else "new"
            print(f"The {build} agent at {agent.control}, exit status {agent.process.poll()}:")
            print(*agent.log.read_text().splitlines()[-_SHOWN_LINES:], sep="\n")
        raise


def run(old: str, copies: int, mirror_members: int, work: Path) -> int:
    shared = f"--set=cluster.shared={{copies: {copies}, mirror_members: {mirror_members}}}"
    extract(old, work)
    as_old = ["env", f"--chdir={work}", f"PYTHONPATH={work}{os.pathsep}{work / 'proto'}"]
    folders = [f"--nvme={tempfile.mkdtemp(dir=work)}" for _ in range(MEMBERS)]
    with (
        reserved_port(MEMBERS) as port,
        closing(LocalCluster(*SIZES, *VALUES, shared)) as cluster,
        logs_on_failure(cluster),
        ThreadPoolExecutor(MEMBERS) as hosts,
    ):
        agents = [
            cluster.add(folder, f"--listen=127.0.0.1:{port + number}", prefix=as_old)
            for number, folder in enumerate(folders)
        ]
        stop, changes = threading.Event(), Changes()
        changes.make_and_check(cluster)
        targets = [agent.control for agent in agents]
        loads = [hosts.submit(load, targets[n:] + targets[:n], n, stop) for n in range(MEMBERS)]
        try:
            for agent, folder in zip(agents, folders, strict=True):
                time.sleep(LOAD_S)
                agent.process.terminate()
                assert agent.process.wait() == 0, agent.log.read_text()
                cluster.add(
                    folder, f"--listen={agent.control}", f"--set=cluster.listen={agent.address}"
                )
                changes.make_and_check(cluster)
                changes.overwrite_beside_readers(cluster)
        finally:
            stop.set()
        kept, refused = zip(*(each.result() for each in loads), strict=True)
        cluster.settle()
        lost = count_lost(targets[0], keys := np.concatenate(kept))
    print(
        f"{len(keys):,} blocks acknowledged, {lost} lost or wrong; {sum(refused)} not acknowledged"
    )
    return int(lost > 0)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.soak.upgrade", description=__doc__)
    parser.add_argument("--old", default="HEAD", help="the revision that the agents run at first")
    parser.add_argument("--copies", type=int, default=2)
    parser.add_argument("--mirror-members", type=int, default=16, help="0: lookups ask homes")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="kvlane-upgrade-") as name:
        sys.exit(run(options.old, options.copies, options.mirror_members, Path(name)))
