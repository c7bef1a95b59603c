"""``first-start``: the time from an empty cache folder to the first served block.

The reference is the processor time of a new process in which numba compiles one trivial function,
so that ratios of different machines can be compared.
"""

from __future__ import annotations

import resource
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from kvlane.errors import KvlaneError
from kvlane.kernels.jit import shipped
from kvlane.kernels.jit.dispatch import SUFFIX
from kvlane.kernels.jit.folder import SPARE_VARIABLE, child_environment
from kvlane.kernels.jit.machine_code import MachineCode
from kvlane.kernels.jit.origin import host_name
from kvlane_tools.bench.report import BenchResult, Better, MissingPeer, Report, summarise
from kvlane_tools.bench.rounds import Progress

NAME = "first-start"
_TRIVIAL = "import numba; print(numba.njit(lambda x: x + 1)(1))"
FIRST_BLOCK = """
import host_driver
with host_driver.connect_sync("emulated:") as dpu:
    keys = host_driver.block_chain(dpu.root_key, list(range(16)), 16)
    block, back = bytes(range(256)) * 16, bytearray(4096)
    dpu.store(keys, [block])
    dpu.retrieve(keys, [back])
    assert back == block
    print("served", flush=True)
"""


@dataclass(frozen=True)
class Start:
    """The cost of one program that began with an empty cache folder."""

    wall_s: float
    """Time until its first line of output."""
    processor_s: float
    """Processor time of the program and all its children, until they have ended."""
    entries: int
    functions: int
    cache_bytes: int


def start(program: str, variables: Mapping[str, str]) -> Start:
    """Run a program with an empty cache folder."""
    with tempfile.TemporaryDirectory(prefix="kvlane-bench-start-") as cache:
        environment = {**child_environment(), **variables, "KVLANE_CACHE_DIR": cache}
        environment.pop(SPARE_VARIABLE, None)
        used_s, begin_s = _children_s(), time.monotonic()
        command = [sys.executable, "-c", program]
        with subprocess.Popen(command, cwd=cache, env=environment, stdout=subprocess.PIPE) as child:
            assert child.stdout is not None
            child.stdout.readline()
            wall_s = time.monotonic() - begin_s
        if child.returncode:
            raise KvlaneError(f"the first start ended with {child.returncode}; see its error above")
        files = [path.read_bytes() for path in Path(cache).rglob(f"*{SUFFIX}")]
    codes = filter(None, map(MachineCode.from_bytes, files))
    functions = {name for code in codes for name in code.functions}
    return Start(wall_s, _children_s() - used_s, len(files), len(functions), sum(map(len, files)))


def _children_s() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def install(wheel: Path, site: Path) -> dict[str, str]:
    """Install a wheel into a folder; return the environment variables for importing it."""
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-index"]
    done = subprocess.run([*pip, f"--target={site}", wheel], capture_output=True, text=True)
    if done.returncode:
        raise KvlaneError(f"pip cannot install {wheel}: {done.stderr}; run make wheel again")
    return {"PYTHONPATH": str(site)}


def run(rounds: int, progress: Progress) -> Report:
    """Measure these sources, and the installed wheel or else the newest one in ``dist/``."""
    report = Report()
    wheels = sorted(Path("dist").glob("kvlane-*-linux_*.whl"), key=lambda w: w.stat().st_mtime)
    with tempfile.TemporaryDirectory(prefix="kvlane-bench-wheel-") as site:
        # With an explicit processor name, an installed wheel's kernels are not used.
        sides = {"clone": {"NUMBA_CPU_NAME": host_name()}}
        if shipped.folder() is not None:
            sides["wheel"] = {}
        elif wheels:
            sides["wheel"] = install(wheels[-1], Path(site))
        else:
            report.miss([MissingPeer("wheel", "make wheel")])
        for side, variables in sides.items():
            starts, trivial_s = [], []
            for number in range(rounds):
                progress(f"round {number + 1} of {rounds}: {side}")
                trivial_s.append(start(_TRIVIAL, {}).processor_s)
                starts.append(start(FIRST_BLOCK, variables))
            report.results += _results(f"{NAME}-{side}", starts, trivial_s)
    return report


def _results(name: str, starts: Sequence[Start], trivial_s: Sequence[float]) -> list[BenchResult]:
    trivial = ("processor s of a trivial function", trivial_s)
    results = [
        summarise(f"{name}-wall", "s", [each.wall_s for each in starts], *trivial),
        summarise(f"{name}-processor", "s", [each.processor_s for each in starts], *trivial),
    ]
    if all(each.entries for each in starts):
        entries = ("entries", [each.entries for each in starts])
        results += [
            summarise(f"{name}-compiled", "functions", [e.functions for e in starts], *entries),
            summarise(f"{name}-cache", "kB", [e.cache_bytes / 1000 for e in starts], *entries),
        ]
    return [replace(result, better=Better.LOWER) for result in results]
