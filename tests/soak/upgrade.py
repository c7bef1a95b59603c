"""``make upgrade-soak``: replace three members in turn, while hosts store persistent blocks."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import numpy as np

import host_driver
from kvlane.system.ports import reserved_port
from kvlane_tools.cluster.local import LocalCluster
from kvlane_tools.replay.payload import fill, verify
from tests.support.clusters import keys_of
from tests.support.repository import ROOT

MEMBERS, BLOCK_BYTES, LOAD_S = 3, 4096, 3
SIZES = (
    f"--block-bytes={BLOCK_BYTES}",
    "--capacity=2MiB",
    "--nvme-capacity=1GiB",
    "--nvme-segment=16MiB",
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


def run(old: str, work: Path) -> int:
    sources = subprocess.check_output(["git", "archive", old], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=sources, cwd=work, check=True)
    as_old = ["env", f"--chdir={work}", f"PYTHONPATH={work}{os.pathsep}{work / 'proto'}"]
    folders = [f"--nvme={tempfile.mkdtemp(dir=work)}" for _ in range(MEMBERS)]
    with (
        reserved_port(MEMBERS) as port,
        closing(LocalCluster(*SIZES)) as cluster,
        ThreadPoolExecutor(MEMBERS) as hosts,
    ):
        agents = [
            cluster.add(folder, f"--listen=127.0.0.1:{port + number}", prefix=as_old)
            for number, folder in enumerate(folders)
        ]
        stop = threading.Event()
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
    with tempfile.TemporaryDirectory(prefix="kvlane-upgrade-") as name:
        sys.exit(run(parser.parse_args().old, Path(name)))
