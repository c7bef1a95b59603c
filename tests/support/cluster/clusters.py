"""Clusters of real agents for tests, with time limits that a busy machine keeps."""

from __future__ import annotations

import json
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
from click.testing import CliRunner

import host_driver
from host_driver import DriverConfig, SyncDpu
from host_driver.control import ControlClient
from host_driver.emulated import spawn_program
from kvlane_tools.cluster.local import LocalAgent, LocalCluster
from kvlane_tools.command_line.main import main
from kvlane_tools.replay.payload import fill, verify
from tests.support.forks import QuickCluster

BLOCK_BYTES, SLOTS = 16384, 256
PATIENT = {"answer_timeout_ms": 9000, "call_timeout_ms": 20_000}


def shared(**settings: Any) -> str:
    """The option that sets shared settings."""
    return f"--set=cluster.shared={json.dumps(PATIENT | settings)}"


@contextmanager
def cluster_of(count: int, *options: str) -> Iterator[LocalCluster]:
    """Agents that know each other; none may log a traceback."""
    sizes = (f"--block-bytes={BLOCK_BYTES}", f"--capacity={SLOTS * BLOCK_BYTES}")
    with closing(QuickCluster(*sizes, shared(), *options)) as cluster:
        try:
            for _ in range(count):
                cluster.add()
            if count:
                cluster.settle()
            yield cluster
        finally:
            print(logs := "\n".join(agent.log.read_text() for agent in cluster.agents))
        assert "Traceback" not in logs, logs.partition("Traceback")[2][:4000]


def files_in(folder: Path) -> tuple[str, ...]:
    """The options of an nvme tier with room for some thousand blocks."""
    folder.mkdir(exist_ok=True)
    return f"--nvme={folder}", "--nvme-capacity=64MiB", "--nvme-segment=4MiB"


def restart(cluster: LocalCluster, agent: LocalAgent, *options: str) -> LocalAgent:
    """Kill an agent if it runs, and start another one at its address."""
    agent.kill()
    return cluster.add(f"--set=cluster.listen={agent.address}", *options)


def add_with_rdma(cluster: LocalCluster, environment: dict[str, str], *more: str) -> LocalAgent:
    """Start an agent on emulated RDMA devices, which joins the first member."""
    settings = {
        "control.listen": "127.0.0.1:0",
        "cluster.listen": "127.0.0.1:0",
        "cluster.seeds": cluster.agents[0].address,
        "cluster.key_file": cluster.key_file,
        "device.verbs": "ibverbs",
        "store.capacity_bytes": "4MiB",
        "store.block_bytes": BLOCK_BYTES,
    }
    options = [f"--set={name}={value}" for name, value in settings.items()]
    options += "--ready-json", "--workers=1", "--set=device.transports=[rdma, tcp]", shared(), *more
    prefix = ["env", *map("=".join, environment.items() - os.environ.items())]
    log = cluster.key_file.with_name(f"rdma-{len(cluster.agents)}.log")
    agent = LocalAgent(options, partial(spawn_program, prefix=prefix), log)
    cluster.agents.append(agent)
    agent.wait_ready()
    return agent


def host_of(agent: LocalAgent, link: str = "udp", **more: Any) -> SyncDpu:
    """A connection that compares checksums."""
    config = DriverConfig(device_options={"link": link}, verify_checksums=True)
    return host_driver.connect_sync(agent.control, config=config, **more)


def keys_of(seed: int, count: int) -> np.ndarray:
    """Keys that no other seed has."""
    return np.random.default_rng(seed).integers(256, size=(count, 32), dtype=np.uint8)


def store(dpu: SyncDpu, keys: np.ndarray, **options: Any) -> None:
    """Store the right bytes of some keys."""
    fill(blocks := np.empty((len(keys), BLOCK_BYTES), np.uint8), keys)
    assert dpu.store(keys, blocks, **options).ok.all()


def retrieved(dpu: SyncDpu, keys: np.ndarray) -> list[bool]:
    """True for each block that came; all that came must be right."""
    came = dpu.retrieve(keys, blocks := np.zeros((len(keys), BLOCK_BYTES), np.uint8)).ok
    assert not came.any() or verify(blocks[came], keys[came]) == 0
    return came.tolist()


def conditions_of(agent: LocalAgent) -> dict[str, str]:
    """The conditions that concern the cluster; a busy machine may cause others."""
    with closing(ControlClient(agent.control, 60_000)) as client:
        found = client.stats().conditions
    return {name: text for name, text in found.items() if name.startswith(("cluster_", "etcd_"))}


def wait_for_cause(agent: LocalAgent, name: str, words: str) -> None:
    """Wait for a condition whose text has these words."""
    deadline_s = time.monotonic() + 120
    while words not in (found := conditions_of(agent)).get(name, ""):
        assert time.monotonic() < deadline_s, found
        time.sleep(0.2)


def command(agent: LocalAgent, *words: str, exit_code: int = 0) -> Any:
    """The output of ``kvlane cluster``, parsed if it is JSON."""
    yes = ["--yes"] * (words[0] == "drop")
    result = CliRunner().invoke(main, ["cluster", *words, *yes, f"--target={agent.control}"])
    assert result.exit_code == exit_code, (result.output, result.exception)
    return json.loads(result.stdout) if "--json" in words else result.output


def destroy(agent: LocalAgent, folder: Path) -> None:
    """End a machine with its files."""
    agent.kill()
    shutil.rmtree(folder)


def await_repair(cluster: LocalCluster) -> None:
    """Wait until the running agents know of each loss, and none lacks a copy."""
    cluster.settle()
    cluster.wait_for(lambda rows: not any(e["repairing"] or e["lacking_copies"] for e in rows))
