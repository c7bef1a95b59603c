"""``make arm64``: the Arm wheel under qemu-user, on a BlueField-3's and a BlueField-2's cores."""

from __future__ import annotations

import argparse
import os
import platform
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from statistics import median

from tests.arm64.root import build_wheel, install
from tests.studies.data_path import first_start
from tests.support.repository import copy_listed
from tests.systemd.root import PYTHON_VERSION

PROCESSORS = {"cortex-a76": "cortex-a78", "cortex-a72": "compiled"}
"""qemu's model, and the wheel's folder for it. An A76 has the instructions of an A78."""
TESTS = (
    "tests/arm64/smoke.py",
    "tests/unit/kvlane/test_capsule.py",
    "tests/unit/kvlane/test_keys.py",
    "tests/property/test_segment_layout.py",
)
HANG_S = 1200
"""qemu emulates floating point, so fitting a codec's tables takes minutes."""


def first_block_s(python: Path | str, variables: dict[str, str]) -> float:
    """Time a program with an empty cache, which must compile nothing."""
    with tempfile.TemporaryDirectory() as cache:
        begin_s, environment = time.monotonic(), variables | {"KVLANE_CACHE_DIR": cache}
        command = [python, "-c", first_start.FIRST_BLOCK]
        with subprocess.Popen(command, cwd=cache, env=environment, stdout=subprocess.PIPE) as child:
            assert child.stdout.readline() == b"served\n"
            spent_s = time.monotonic() - begin_s
        assert not [*Path(cache).rglob("*.kernel")], "the wheel lacks kernels"
    return spent_s


def run(work: Path, rounds: int) -> int:
    python = install(build_wheel(work, "aarch64"), work / "arm")
    plain = {n: v for n, v in os.environ.items() if not n.startswith(("NUMBA_", "PYTHON"))}
    native = plain | first_start.install(build_wheel(work, platform.machine()), work)
    copy_listed(work / "suite", ["tests", "pyproject.toml"])  # without our sources
    runs = []
    for model, folder in PROCESSORS.items():
        told = {"QEMU_CPU": model, "WANTED_FOLDER": folder, "NATIVE_PYTHON": sys.executable}
        command = [python, "-m", "pytest", "-q", f"--basetemp={work / model}", *TESTS]
        command.append(f"-ofaulthandler_timeout={HANG_S}")
        with (work / f"{model}.log").open("w") as log:
            runs.append(subprocess.Popen(command, cwd=work / "suite", env=plain | told, stdout=log))
    statuses = [each.wait() for each in runs]
    for model in PROCESSORS:
        print(f"{model}:\n{(work / f'{model}.log').read_text()}", flush=True)
        sides = (python, plain | {"QEMU_CPU": model}), (sys.executable, native)
        if times := [[first_block_s(*side) for side in sides] for _ in range(rounds)]:
            arm_s, own_s = map(median, zip(*times, strict=True))
            print(f"first block: {arm_s:.1f} s, natively {own_s:.1f} s, ratio {arm_s / own_s:.1f}")
    return int(any(statuses))


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.arm64", description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="of the time to the first block")
    if not sys.version.startswith(f"{PYTHON_VERSION}."):
        parser.error(f"the kernels must fit Debian's Python {PYTHON_VERSION}; run make arm64")
    with tempfile.TemporaryDirectory(prefix="kvlane-arm64-") as name:
        sys.exit(run(Path(name), parser.parse_args().rounds))
