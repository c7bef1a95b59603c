"""``python -m tests.soak.program_starts``: start RDMA programs, kill a quarter, and find leaks.

Most programs share one server, so that a leak adds up. Some get a ``kvlane run`` of their own,
which is killed in their place.
"""

from __future__ import annotations

import gc
import os
import random
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import click

from emulator.devices.config import FabricConfig
from emulator.ibverbs.server import DeviceServer
from tests.support.rdma.verbs_checks import build_checks

_WARM_UP_STARTS = 200
_SLACK_KIB = 4096
_RUN = (sys.executable, "-m", "host_driver.cli.main", "run")


def start_one(
    number: int, prefix: tuple[str, ...], program: Path, environment: dict[str, str]
) -> None:
    """Run a program to its end, or kill it while it sets up or while traffic flows."""
    rng = random.Random(number)
    checks = ("inline_and_immediate", "datagram_reply", "batches")
    words = rng.choice([["ibv_devinfo", "-v"], *([program, name] for name in checks)])
    is_killed = number % 4 == 0
    command = [*prefix, *([program, "endless"] if is_killed else words)]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with subprocess.Popen(command, env=environment, **pipes) as process:
        if is_killed:
            if prefix or number % 8:
                process.stdout.readline()
            time.sleep(rng.random() * 0.01)
            process.kill()
        _, errors = process.communicate(timeout=60)  # a leaked process would keep the pipes open
    if process.returncode != (-9 if is_killed else 0):
        raise SystemExit(f"start {number} ended with {process.returncode}: {errors.decode()}")


def holdings(folder: Path) -> dict[str, int]:
    time.sleep(0.5)
    gc.collect()
    own = Path("/proc/self")
    return {
        "descriptors": len(os.listdir(own / "fd")),
        "threads": len(os.listdir(own / "task")),
        "shared mappings": (own / "maps").read_text().count("kvlane-verbs"),
        "temporary files": len(list(folder.rglob("*"))),
        "KiB": int((own / "statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE") // 1024,
    }


@click.command()
@click.option("--starts", default=10_000)
@click.option("--runs", default=100, help="Further starts, each through kvlane run.")
def main(starts: int, runs: int) -> None:
    with tempfile.TemporaryDirectory() as name, DeviceServer(FabricConfig(devices=2)) as server:
        program, plain = build_checks(Path(name)), os.environ | {"TMPDIR": name}
        for number in range(-_WARM_UP_STARTS, starts):
            if number == 0:
                before = holdings(Path(name))
            start_one(number, (), program, server.environment(plain))
        for number in range(runs):
            start_one(number, _RUN, program, plain)
        after = holdings(Path(name))
    print(f"{starts} starts and {runs} of kvlane run, a quarter killed")
    for what in before:
        print(f"{what}: {before[what]} before, {after[what]} after")
    if after.pop("KiB") - before.pop("KiB") > _SLACK_KIB or after != before:
        raise SystemExit("the server has leaked")


if __name__ == "__main__":
    main()
