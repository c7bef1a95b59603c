"""An agent with a full store and all its sessions takes 70 to 100 % of the formula's memory."""

from __future__ import annotations

import hashlib
import json
import re
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import host_driver
from dpu_agent.config import AgentConfig
from dpu_agent.core.agent_memory import peak_memory
from kvlane.base.settings.config import load_mapping
from kvlane.limits import MAX_KEYS_PER_CAPSULE
from kvlane_tools.command_line.overrides import add_settings
from tests.deployment.tools import tool

_KVLANE = Path(sys.executable).with_name("kvlane")
_SESSIONS = 32
_STAGING_BYTES = 16 << 20
_BLOCK = np.random.default_rng(0).integers(0, 256, 1 << 20, np.uint8)
_BLOCKS = 40
"""The blocks of each session; together they overfill the store of 1 GiB."""


def resident_bytes(pid: int) -> int:
    """Return the anonymous and shared memory of a process."""
    status = Path(f"/proc/{pid}/status").read_text()
    return sum(int(each) << 10 for each in re.findall(r"Rss(?:Anon|Shmem):\s+(\d+)", status))


def load(dpu: Any, number: int) -> None:
    """Fill the store, and every buffer of the session with the longest capsule."""
    keys = [hashlib.sha256(b"%d %d" % (number, i)).digest() for i in range(MAX_KEYS_PER_CAPSULE)]
    dpu.store(keys[:_BLOCKS], [_BLOCK] * _BLOCKS)
    for _ in range(80):
        dpu.match(keys)


@pytest.mark.parametrize("lanes", [2, 32])
@pytest.mark.parametrize("transport", ["tcp", "shm"])
@pytest.mark.parametrize("pipeline", ["", "aes-256-gcm"], ids=["plain", "encrypting"])
def test_the_peak_is_near_the_formula(
    pipeline: str, transport: str, lanes: int, tmp_path: Path
) -> None:
    given = ["control.listen=127.0.0.1:0", f"data.workers={lanes}"]
    given.append(f"sessions.max_sessions={_SESSIONS}")
    if pipeline:
        keys, master = tmp_path / "keys", tmp_path / "master"
        tool(_KVLANE, "keys", "init", f"--key-directory={keys}", f"--master-key-file={master}")
        given += [f"offload.key_directory={keys}", f"offload.master_key_file={master}"]
        given.append(f"offload.pipeline={pipeline}")
    settings: dict[str, Any] = {}
    add_settings(settings, given)
    formula_bytes = peak_memory(load_mapping(AgentConfig, settings), lanes).total_bytes
    words = [_KVLANE, "agent", "--ready-json", *(f"--set={each}" for each in given)]
    config = host_driver.DriverConfig(
        staging_bytes=_STAGING_BYTES, transports=transport, operation_timeout_ms=300_000
    )
    with ExitStack() as undo:
        log = undo.enter_context((tmp_path / "log").open("w"))
        agent = undo.enter_context(subprocess.Popen(words, stdout=subprocess.PIPE, stderr=log))
        undo.callback(agent.kill)
        target = json.loads(agent.stdout.readline())["control"]
        connect = partial(host_driver.connect_sync, target, config=config)
        hosts = [undo.enter_context(connect()) for _ in range(_SESSIONS)]
        pool = undo.enter_context(ThreadPoolExecutor(_SESSIONS))
        loads = [pool.submit(load, dpu, number) for number, dpu in enumerate(hosts)]
        peak_bytes = 0
        while wait(loads, timeout=0.05).not_done:
            peak_bytes = max(peak_bytes, resident_bytes(agent.pid))
        for each in loads:
            each.result()
        peak_bytes = max(peak_bytes, resident_bytes(agent.pid))
    # The agent maps the hosts' staging memory, for which Linux charges them.
    peak_bytes -= _SESSIONS * _STAGING_BYTES * (transport == "shm")
    ratio = peak_bytes / formula_bytes
    print(f"\n{peak_bytes >> 20} MiB of the formula's {formula_bytes >> 20}: {ratio:.2f}")
    assert 0.7 <= ratio <= 1
