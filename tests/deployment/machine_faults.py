"""``make faults``: a real agent on a loop device of its own, while its machine goes wrong.

After each fault the same process must store again, and acknowledged blocks must survive a kill.
"""

from __future__ import annotations

import os
import resource
import shutil
import subprocess
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import numpy as np
import pytest

import host_driver
from kvlane.base.system.processors import control_groups
from kvlane.errors import CapacityError
from kvlane_tools.replay.payload import fill, verify
from tests.support.agent.metrics_page import scrape
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import keys_of
from tests.support.waiting import wait_until

BLOCK_BYTES = 64 << 10
SIZES = "--capacity=2MiB", "--block-bytes=64KiB", "--nvme-capacity=128MiB", "--nvme-segment=2MiB"


def run(*words: object) -> None:
    subprocess.run(list(map(str, words)), check=True)


class Patient:
    """An agent with files, and a host that remembers each acknowledged block."""

    def __init__(self, folder: Path, undo: ExitStack) -> None:
        self.disk, self.clock, self.undo = folder / "disk", folder / "clock", undo
        self.disk.mkdir()
        run("mke2fs", "-q", "-t", "ext4", "-m0", "-b4096", folder / "image", "256M")
        run("mount", "-o", "loop", folder / "image", self.disk)
        undo.callback(run, "umount", self.disk)
        self.kept, self._batches = [], 0

    def start(self, **environment: str) -> None:
        options = *SIZES, f"--nvme={self.disk}", "--metrics=127.0.0.1:0"
        self.agent = self.undo.enter_context(AgentProcess(*options, environment=environment))
        self.dpu = self.undo.enter_context(host_driver.connect_sync(self.agent.control))
        assert all(self.store() for _ in range(30))

    def store(self) -> bool:
        self._batches += 1
        fill(blocks := np.zeros((8, BLOCK_BYTES), np.uint8), keys := keys_of(self._batches, 8))
        is_kept = self.dpu.store(keys, blocks, persistent=True).ok
        self.kept += list(keys[is_kept])
        return bool(is_kept.all())

    def assert_whole(self) -> None:
        for keys in np.array_split(np.array(self.kept), len(self.kept) // 4):
            blocks = np.zeros((len(keys), BLOCK_BYTES), np.uint8)
            assert self.dpu.retrieve(keys, blocks).ok.all()
            assert verify(blocks, keys) == 0

    def await_condition(self, name: str) -> None:
        wait_until(lambda: name in self.dpu.stats().conditions)
        assert scrape(self.agent.metrics).value("kvlane_condition", condition=name) == 1

    def assert_recovers(self) -> None:
        wait_until(lambda: not self.dpu.stats().conditions, 60)  # some linger for 30 s
        assert all(self.store() for _ in range(10))
        self.assert_whole()
        self.agent.process.kill()
        self.agent.process.wait()
        self.start()
        self.assert_whole()


@pytest.fixture
def patient(tmp_path: Path) -> Iterator[Patient]:
    with ExitStack() as undo:
        yield Patient(tmp_path, undo)


def test_a_full_disk(patient: Patient) -> None:
    patient.start()
    run("fallocate", "-l", shutil.disk_usage(patient.disk).free - 8192, patient.disk / "other")
    wait_until(lambda: not patient.store())
    assert not patient.store()
    patient.await_condition("disk_full")
    patient.assert_whole()
    (patient.disk / "other").unlink()
    patient.assert_recovers()


def test_a_read_only_disk(patient: Patient) -> None:
    """Linux remounts no file system with open files, so the files become immutable instead."""
    patient.start()
    run("chattr", "-R", "+i", patient.disk)
    assert not patient.store()
    patient.await_condition("disk_read_only")
    patient.assert_whole()
    run("chattr", "-R", "-i", patient.disk)
    patient.assert_recovers()


def test_a_slow_disk(patient: Patient) -> None:
    patient.start()
    run("fsfreeze", "--freeze", patient.disk)
    with ThreadPoolExecutor(1) as thread:
        try:
            waiting = thread.submit(patient.store)
            patient.await_condition("disk_slow")
            assert patient.dpu.exist(np.array(patient.kept)).all()
        finally:
            run("fsfreeze", "--unfreeze", patient.disk)
        assert waiting.result()
    patient.assert_recovers()


def test_no_descriptors(patient: Patient) -> None:
    patient.start()
    pid, files = patient.agent.process.pid, resource.RLIMIT_NOFILE
    limits, used = resource.prlimit(pid, files), len(os.listdir(f"/proc/{pid}/fd"))
    resource.prlimit(pid, files, (used + 3, limits[1]))
    patient.await_condition("descriptors_short")
    wait_until(lambda: not patient.store())  # new segments have taken the last descriptors
    assert list(patient.dpu.stats().conditions) == ["descriptors_short"]
    patient.assert_whole()
    resource.prlimit(pid, files, limits)
    patient.assert_recovers()


def test_short_memory(patient: Patient) -> None:
    """The agent gets a control group of its own. Version 2 allows one only below the top."""
    groups = [
        each for each in control_groups("memory", Path("/")) if (each[0] / "memory.stat").exists()
    ]
    above, is_unified = next((each for each in groups if not each[1]), groups[-1])
    (group := above / f"kvlane-test-{os.getpid()}").mkdir()
    patient.undo.callback(group.rmdir)
    patient.start()
    (group / "cgroup.procs").write_text(str(patient.agent.process.pid))
    limit = group / ("memory.max" if is_unified else "memory.limit_in_bytes")
    limit.write_text("24M")  # the memory that the agent has already stays with its former group
    patient.await_condition("memory_short")
    with pytest.raises(CapacityError, match="MiB of memory are left"):
        host_driver.connect_sync(patient.agent.control)
    assert all(patient.store() for _ in range(20))
    limit.write_text("1G")
    wait_until(lambda: not patient.dpu.stats().conditions)
    host_driver.connect_sync(patient.agent.control).close()
    patient.assert_recovers()


def test_jumps_of_the_clock(patient: Patient) -> None:
    patient.clock.write_text("+0")
    patient.start(
        LD_PRELOAD=str(next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))),
        FAKETIME_TIMESTAMP_FILE=str(patient.clock),
        FAKETIME_CACHE_DURATION="1",
        FAKETIME_DONT_FAKE_MONOTONIC="1",
    )
    wait_until(lambda: patient.dpu.stats().uptime_ms > 2000)
    for offset, told in ("+1d", "+86400 s"), ("-1d", "-172800 s"):
        patient.clock.write_text(offset)
        wait_until(lambda told=told: told in patient.dpu.stats().conditions.get("clock_jumped", ""))
        patient.await_condition("clock_jumped")
        assert patient.store()
    patient.assert_recovers()
