"""``make upgrade-soak``: replace three members in turn, while hosts store persistent blocks.

After each step, NVMe values and conversations are changed through every member, and read at all.
Before that, a host and a node of a release that is too old must get the refusal.
A clear that an old node has missed must take effect with its upgrade.
"""

from __future__ import annotations

import argparse
import itertools
import os
import signal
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
import pytest
from click.testing import CliRunner

import host_driver
from dpu_agent.cluster.protocol.membership.releases import UPGRADE_STEP
from kvlane.errors import VersionMismatchError
from kvlane_tools.cluster.local import LocalCluster
from kvlane_tools.command_line.main import main
from kvlane_tools.nvme_host import NvmeHost
from kvlane_tools.ports import reserved_port
from kvlane_tools.replay.payload import fill, verify
from tests.support.backup import backups
from tests.support.cluster.clusters import keys_of, wait_for_cause
from tests.support.conversations import chats
from tests.support.driver.driver_calls import freeze
from tests.support.repository import ROOT
from tests.support.storage.quota_files import Access
from tests.support.waiting import wait_until

MEMBERS, BLOCK_BYTES, LOAD_S = 3, 4096, 3
_RACED_KEYS = 50
_SHOWN_LINES = 40
_OLD, _REFUSED = "7a09d669", "e389c27"
"""The releases 0.4.0 and 0.2.0."""
_HOST = """
import sys, host_driver
with host_driver.connect_sync(sys.argv[1]) as dpu:
    keys, block = [bytes(range(32))], bytearray(4)
    assert dpu.store(keys, [b"data"]).ok.all()
    assert dpu.retrieve(keys, [block]).ok.all() and block == b"data"
"""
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
            self._check(cluster)

    def overwrite_beside_readers(self, cluster: LocalCluster) -> None:
        """The oldest member stores first, and the newest again while the others read."""
        with ExitStack() as undo:
            devices = [undo.enter_context(NvmeHost(each.nvmeof[0])) for each in cluster.running()]
            threads = undo.enter_context(ThreadPoolExecutor(MEMBERS))
            keys = [b"raced %d" % next(self._numbers) for _ in range(_RACED_KEYS)]
            for key in keys:
                devices[0].store(key, b"old")
            for key in keys:
                reads = [threads.submit(each.retrieve, key) for each in devices[:-1]]
                devices[-1].store(key, b"new")
                wait(reads)
                self._values[key.decode()] = b"new"
        self._check(cluster)

    def _check(self, cluster: LocalCluster) -> None:
        for agent in cluster.running():
            with NvmeHost(agent.nvmeof[0]) as device, chats.host(agent) as dpu:
                for name, value in self._values.items():
                    key = name.encode()
                    assert (device.retrieve(key)[0] if device.exist(key) else None) == value, name
                for name, said in self._said.items():
                    assert chats.heard(dpu.conversation(name)) == said, name


def extract(revision: str, work: Path) -> list[str]:
    """Write a revision's sources, and return the prefix of a command that runs them."""
    tree = tempfile.mkdtemp(dir=work)
    sources = subprocess.check_output(["git", "archive", revision], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=sources, cwd=tree, check=True)
    return ["env", f"--chdir={tree}", f"PYTHONPATH={tree}{os.pathsep}{tree}/proto"]


def run_host(prefix: list[str], target: str) -> subprocess.CompletedProcess[str]:
    """Store and retrieve a block with another revision's driver."""
    command = [*prefix, sys.executable, "-c", _HOST, target]
    return subprocess.run(command, capture_output=True, text=True, check=False)


@contextmanager
def logs_on_failure(cluster: LocalCluster) -> Iterator[None]:
    try:
        yield
    except Exception:
        for agent in cluster.agents:
            build = "old" if agent.process.args[0] == "env" else "new"
            print(f"The {build} agent at {agent.control}, exit status {agent.process.poll()}:")
            print(*agent.log.read_text().splitlines()[-_SHOWN_LINES:], sep="\n")
        raise


def check_refusals(as_refused: list[str]) -> None:
    """A release that is too old gets no session and no block, and the upgrade step is shown."""
    as_refused = [*as_refused, "NUMBA_DISABLE_JIT=1"]  # it moves no block, so it need not compile
    step = "Upgrade it to kvlane 0.3.0 or later"
    with closing(LocalCluster()) as cluster, logs_on_failure(cluster):
        new, old = cluster.add(), cluster.add(prefix=as_refused)
        error = run_host(as_refused, new.control).stderr
        assert "VersionMismatchError" in error, error
        assert step in error, error
        with pytest.raises(VersionMismatchError, match=step):
            host_driver.connect_sync(old.control)
        wait_for_cause(new, "cluster_release_refused", old.address)
        shown = CliRunner().invoke(main, ["status", new.control]).output
        assert UPGRADE_STEP in " ".join(shown.split()), shown
    print("A host, an agent and a node that are too old are refused, with the upgrade step")


def check_missed_clear(as_old: list[str], work: Path) -> None:
    """An old node misses a clear, and hands the blocks out again until its upgrade."""
    folders = [f"--nvme={tempfile.mkdtemp(dir=work)}" for _ in range(2)]
    plain, numbers = Access(None, has_policy=False), range(8)
    with closing(LocalCluster(*SIZES)) as cluster, logs_on_failure(cluster):
        new, old = cluster.add(folders[0]), cluster.add(folders[1], prefix=as_old)
        cluster.settle()
        for name in "shop", "bank":
            plain.store(old, name, numbers)
        assert plain.count(new, "shop", numbers)
        freeze(old.process.pid)
        wait_until(lambda: new.figures()["dead_members"])
        backups.run(new, "clear --yes --persistent --tenant=shop", 1)
        old.process.send_signal(signal.SIGCONT)
        wait_until(lambda: plain.count(new, "shop", numbers))
        old.process.terminate()
        old.process.wait()
        upgraded = cluster.add(folders[1], f"--set=cluster.listen={old.address}")
        wait_until(lambda: "has ended on all running nodes" in upgraded.log.read_text())
        for agent in new, upgraded:
            assert [plain.count(agent, name, numbers) for name in ("shop", "bank")] == [0, 8]
    print("A clear that an old node has missed takes effect with its upgrade")


def run(as_old: list[str], copies: int, mirror_members: int, work: Path) -> int:
    shared = f"--set=cluster.shared={{copies: {copies}, mirror_members: {mirror_members}}}"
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
        old_host = run_host(as_old, targets[0])
        assert old_host.returncode == 0, old_host.stderr
    print(
        f"{len(keys):,} blocks acknowledged, {lost} lost or wrong; {sum(refused)} not acknowledged"
    )
    return int(lost > 0)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.soak.upgrade", description=__doc__)
    parser.add_argument("--old", default=_OLD, help="the revision that the agents run at first")
    parser.add_argument("--refused", default=_REFUSED, help="a revision that is too old")
    parser.add_argument("--copies", type=int, default=2)
    parser.add_argument("--mirror-members", type=int, default=16, help="0: lookups ask homes")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="kvlane-upgrade-") as name:
        work = Path(name)
        check_refusals(extract(options.refused, work))
        check_missed_clear(as_old := extract(options.old, work), work)
        sys.exit(run(as_old, options.copies, options.mirror_members, work))
