"""``durability``: the costs of parity and of backups, on the disk that TMPDIR names."""

from __future__ import annotations

import ctypes
import errno
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from pathlib import Path

import numpy as np

import host_driver
from dpu_agent.segments.direct_file import aligned_buffer
from dpu_agent.segments.parity.erasure import StripeCode, isal
from host_driver.emulated import EmulatedAgent, parse_emulated
from kvlane.control.v1.durability_pb2 import TaskOutcome
from kvlane_tools.bench.report import BenchResult, Better, Goal, Report, summarise
from kvlane_tools.bench.rounds import Progress, alternate, rate_gbps
from kvlane_tools.bench.workload import (
    MIB,
    PCIE,
    bench_keys,
    driver_config,
    random_bytes,
    require_moved,
)
from tests.studies.storage.nvme import LogTurns

NAME = "durability"
_DATA, _PARITY, _PERCENTILE, _AT_ONCE, _GROWTH = 4, 2, 99, 16, 10
_LIMITED_BYTES_PER_S = 100_000_000


def _encoding(rounds: int, blocks: int) -> Iterator[BenchResult]:
    """Each call has 1 MiB of data in columns; the copy into them counts under appends."""
    width, code, count = _DATA + _PARITY, StripeCode(_DATA, _PARITY), min(blocks, 256)
    memory = np.frombuffer(aligned_buffer(count * width * MIB // _DATA), np.uint8)
    memory[:], stages = 7, memory.reshape(count, width, -1)
    tables = code.tables(tuple(range(_DATA)), tuple(range(_DATA, width)))
    places = [
        [(ctypes.c_void_p * width)(*[c.ctypes.data for c in part]) for part in np.split(s, [_DATA])]
        for s in stages
    ]

    def ours() -> int:
        for stage in stages:
            code.encode(stage)
        return count * MIB

    def direct() -> int:
        for data, parity in places:
            isal().ec_encode_data(MIB // _DATA, _DATA, _PARITY, tables, data, parity)
        return count * MIB

    sides = {"ours": lambda: rate_gbps(ours), "direct": lambda: rate_gbps(direct)}
    values = alternate(rounds, sides, lambda _: None, Report())
    yield summarise("encoding", "GB/s", values["ours"], "ISA-L", values["direct"], Goal(0.85))


def _log(rounds: int, blocks: int, folder: Path) -> Iterator[BenchResult]:
    with ExitStack() as undo:
        logs = []
        for number, parity in enumerate((0, _PARITY, _PARITY)):
            (own := folder / f"log-{number}").mkdir()
            undo.callback(shutil.rmtree, own)
            logs.append(LogTurns(own, blocks, undo, _DATA if parity else 1, parity))
        plain, striped, degraded = logs
        plain.lay_out()
        striped.lay_out()
        degraded.append_gbps()
        assert degraded.log.stripes is not None
        degraded.log.stripes.directories.lose(
            dict.fromkeys(range(_PARITY), OSError(errno.EIO, "taken away by the benchmark"))
        )
        sides = {"plain": plain.append_gbps, "striped": striped.append_gbps}
        sides |= {"whole": striped.read_gbps, "degraded": degraded.read_gbps}
        values = alternate(rounds, sides, lambda _: None, Report())
    yield summarise("append", "GB/s", values["striped"], "no parity", values["plain"], Goal(0.45))
    yield summarise(
        "degraded-read", "GB/s", values["degraded"], "whole", values["whole"], Goal(0.5)
    )


class _BackedUpAgent:
    """An agent with persistent blocks, most of them only in its files."""

    def __init__(self, folder: Path, blocks: int, block_bytes: int, undo: ExitStack) -> None:
        self.nbytes, self.target = blocks * block_bytes, folder / "target"
        for each in (self.target, folder / "files"):
            each.mkdir(parents=True)
        settings = f"link={PCIE}&capacity={64 * MIB}&block_bytes={MIB}&nvme={folder / 'files'}"
        settings += f"&nvme.capacity_bytes={3 * self.nbytes + 64 * MIB}&nvme.write_out_ms=0"
        target = parse_emulated(f"emulated:?{settings}&backup.target={self.target}")
        agent = undo.enter_context(closing(EmulatedAgent(target)))
        config, self._pid = driver_config(PCIE, 32), agent.pid
        self._dpu = undo.enter_context(host_driver.connect_sync(agent.control, config=config))
        self._admin = host_driver.AdminClient(agent.control)
        self._keys = bench_keys(1, blocks)
        rows = self._dpu.alloc(_AT_ONCE * block_bytes).reshape(_AT_ONCE, -1)
        rows[:] = random_bytes(rows.size).reshape(rows.shape)
        for first in range(0, blocks, _AT_ONCE):
            rows[:, :8], keys = np.array([first]).view(np.uint8), self._keys[first:][:_AT_ONCE]
            require_moved(self._dpu.store(keys, rows[: len(keys)], persistent=True).statuses)
        self._hot = bench_keys(0, 1), self._dpu.alloc(64 << 10).reshape(1, -1)
        require_moved(self._dpu.store(*self._hot).statuses)

    def _task_gbps(self, task: Callable[..., TaskOutcome], bytes_per_s: int = 0) -> float:
        def run() -> int:
            outcome = task(bytes_per_s=bytes_per_s)
            assert outcome.figures["blocks"] >= len(self._keys)
            return self.nbytes

        return rate_gbps(run)

    def _rest(self) -> float:
        time.sleep(min(self.nbytes / 5e8, 1))
        return 0

    def _empty_target(self) -> None:
        for each in self.target.iterdir():
            shutil.rmtree(each)

    def backup_gbps(self) -> float:
        self._empty_target()
        return self._task_gbps(self._admin.create_backup)

    def restore_gbps(self) -> float:
        self._dpu.delete(self._keys)
        while self._dpu.stats().device_counters["nvme_dead_bytes"] > self.nbytes // 2 + 8 * MIB:
            time.sleep(0.05)
        return self._task_gbps(self._admin.restore_backup)

    def cp_gbps(self) -> float:
        """Copy the packs, which are as little in the page cache as the log's files."""

        def run() -> int:
            subprocess.run(["cp", "-r", "--reflink=never", self.target, copy], check=True)
            subprocess.run(["sync", *copy.glob("packs/*")], check=True)
            return self.nbytes

        copy = self.target.with_name("copy")
        self.backup_gbps()
        rate = rate_gbps(run)
        shutil.rmtree(copy)
        return rate

    def p99_us(self, bytes_per_s: int | None) -> tuple[float, float]:
        """Return the p99 of a RETRIEVE from memory, and the rate of the backup beside it if any."""
        spent = []
        self._empty_target()
        with ThreadPoolExecutor(1) as thread:
            backup = partial(self._task_gbps, self._admin.create_backup, bytes_per_s or 0)
            beside = thread.submit(self._rest if bytes_per_s is None else backup)
            while not beside.done():
                began = time.perf_counter()
                require_moved(self._dpu.retrieve(*self._hot).statuses)
                spent.append((time.perf_counter() - began) * 1e6)
        return float(np.percentile(spent, _PERCENTILE)), beside.result()

    def peak_mib(self) -> float:
        """Return the memory that the agent takes during a backup, beyond that before."""

        def mib(name: str) -> float:
            status = Path(f"/proc/{self._pid}/status").read_text()
            return int(status.partition(f"{name}:")[2].split()[0]) / 1024

        Path(f"/proc/{self._pid}/clear_refs").write_text("5")  # see proc(5)
        before = mib("VmRSS")
        self.backup_gbps()
        return max(mib("VmHWM") - before, 1)


@contextmanager
def _agent(folder: Path, blocks: int, block_bytes: int) -> Iterator[_BackedUpAgent]:
    with ExitStack() as undo:
        undo.callback(shutil.rmtree, folder)
        yield _BackedUpAgent(folder, blocks, block_bytes, undo)


def _backups(rounds: int, blocks: int, folder: Path) -> Iterator[BenchResult]:
    with (
        _agent(folder / "large", blocks, MIB) as agent,
        _agent(folder / "small", blocks, MIB // _GROWTH) as small,
    ):
        sides = {"backup": agent.backup_gbps, "restore": agent.restore_gbps, "cp": agent.cp_gbps}
        rates = alternate(
            rounds,
            sides | {"large": agent.peak_mib, "small": small.peak_mib},
            lambda _: None,
            Report(),
        )
        limits = {"before": None, "unlimited": 0, "limited": _LIMITED_BYTES_PER_S}
        turns = {name: partial(agent.p99_us, limit) for name, limit in limits.items()}
        timed = alternate(rounds, turns, lambda _: None, Report())
    for name in ("backup", "restore"):
        yield summarise(name, "GB/s", rates[name], "cp and sync", rates["cp"], Goal(0.6))
    before = [p99_us for p99_us, _ in timed.pop("before")]
    for name, pairs in timed.items():
        during, beside = zip(*pairs, strict=True)
        yield summarise(f"p99-{name}", "us", during, "before", before, Goal(2, Better.LOWER))
        yield summarise(f"backup-{name}-beside-retrieves", "GB/s", beside, "alone", rates["backup"])
    yield summarise("backup-memory", "MiB", rates["large"], "a tenth of the bytes", rates["small"])


def run(rounds: int, progress: Progress, blocks: int = 512) -> Report:
    """Run the benchmark with so many blocks of 1 MiB in each turn."""
    report = Report()
    with tempfile.TemporaryDirectory(prefix="kvlane-bench-") as folder:
        parts = {
            "encoding": _encoding(rounds, blocks),
            "appends and reads": _log(rounds, blocks, Path(folder)),
            "backups": _backups(rounds, blocks, Path(folder)),
        }
        for name, results in parts.items():
            progress(name)
            report.results += [replace(each, name=f"{NAME}-{each.name}") for each in results]
    return report
