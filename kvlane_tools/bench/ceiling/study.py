"""The rows of ``kvlane bench ceiling``: bytes divided by the longest serial time of a command.

The session sends one command, and the NIC repeats it with other keys. Payload does not move, but
the agent sums, encrypts and writes it. What the idle agent's timers cost is subtracted.

The SSD rows run in order: STOREs into the empty tier, STOREs after three times its capacity, then
RETRIEVEs of persistent blocks. Every fourth STORE's blocks are read once, later, so that segments
do not die in order. The time of those reads counts for the STOREs, and their bytes do not.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from dataclasses import asdict, dataclass, field
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any

from rich.table import Table

from emulator.ibverbs.libraries import loader_variables
from host_driver.emulated import agent_environment
from kvlane.errors import KvlaneError
from kvlane.kernels.jit.folder import child_environment
from kvlane_tools.bench.ceiling import instruments, rank
from kvlane_tools.bench.ceiling.rank import RankCeiling
from kvlane_tools.bench.ceiling.scene import FRESH, GIL, MATCHED, RETRIEVE, STORE, Scene
from kvlane_tools.bench.report import FailedBench, markdown_table
from kvlane_tools.bench.rounds import Progress
from kvlane_tools.bench.workload import new_directories
from kvlane_tools.report.terminal import cell, terminal_columns, terminal_text

NAME = "ceiling"
MEMORY, SSD, ENCRYPTED, BOTH = PATHS = "memory", "SSD", "encrypted", "encrypted SSD"
COMMAND_BLOCKS = {64 << 10: 16, 2 << 20: 4}
"""The blocks of one command, by their size."""
RANK_TRANSPORTS, RANK_BLOCK_BYTES = ("shm", "tcp"), (64 << 10, 2 << 20, 16 << 20)
_MIB = 1 << 20
_HEADS = (
    "path",
    "command",
    "block",
    "GIL takes",
    "processor us",
    "GIL us",
    "serial us",
    "limit",
    "GB/s",
)
_LEGEND = (
    "Each figure is for one command: how often the GIL is taken, the processor time, the time "
    "under the GIL, and the time in the limit, which is the slowest part that only one thread can "
    "use.",
    "GB/s is the command's bytes divided by that time. The NIC moves no payload, so it is an upper "
    "bound for any number of these cores, and no measurement of a card.",
    "The SSD tier is full unless the row says fresh. A STORE on a full tier includes one later "
    "read of a quarter of the blocks.",
    f"A rank is the worker of vLLM's connector, with a device whose copies are free, and with "
    f"{rank.THREADS} threads at each end. Its last three figures are the GB/s that the busiest "
    "thread of each end and the engine's GIL would allow.",
)


@dataclass(frozen=True, slots=True)
class Size:
    """The size of a run."""

    untouched_bytes: int = 16 << 30
    """Memory of the plain path, as on a DPU, so that the index misses the processor's caches. No
    byte of it is written, so it costs nothing."""
    memory_bytes: int = 512 * _MIB
    """The least with which demotions reach their full length."""
    round_ns: int = 400_000_000
    tier_bytes: int = 4096 * _MIB
    segment_bytes: int = 256 * _MIB + (64 << 10)
    """As tiers of 32 GiB and more have them, with room for headers; 0 leaves it to the agent."""
    directories: int = 1
    """They share ``tier_bytes``."""
    prompt_bytes: int = 512 * _MIB
    """The size of a rank's load or save."""


@dataclass(frozen=True, slots=True)
class Ceiling:
    """One row; each figure is the median of the rounds, for one command."""

    path: str
    command: str
    block_bytes: int
    takes: float
    processor_us: float
    serial_us: dict[str, float]
    limit: str
    gb_per_s: float
    reread_blocks: float = 0
    dropped_blocks: int = 0
    """Blocks of the whole row that left memory unwritten, and so cost too little."""

    def cells(self) -> tuple[str, ...]:
        """Return the row as text."""
        block = f"{COMMAND_BLOCKS[self.block_bytes]} x {_size_text(self.block_bytes)}"
        times = self.processor_us, self.serial_us[GIL], self.serial_us[self.limit]
        figures = f"{self.takes:.2f}", *(f"{each:,.1f}" for each in times)
        return self.path, self.command, block, *figures, self.limit, f"{self.gb_per_s:,.2f}"


@dataclass(slots=True)
class Ceilings:
    """All rows. A row with a failed command has no figures."""

    rows: list[Ceiling] = field(default_factory=list)
    failed: list[FailedBench] = field(default_factory=list)
    ranks: list[RankCeiling] = field(default_factory=list)

    def as_json(self) -> str:
        """Format as one JSON object."""
        return json.dumps(asdict(self))

    def as_text(self) -> str:
        """Format for a terminal."""
        tables = []
        for heads, rows in self._tables():
            tables.append(table := Table(*heads, box=None, pad_edge=False))
            for row in rows:
                table.add_row(*map(cell, row))
        return terminal_text(*tables, *map(cell, self._remarks()), width=terminal_columns())

    def as_markdown(self) -> str:
        """Format as Markdown tables."""
        return "\n".join((*(markdown_table(*each) for each in self._tables()), *self._remarks()))

    def _tables(self) -> list[tuple[tuple[str, ...], list[tuple[str, ...]]]]:
        of_agent, of_rank = [*map(Ceiling.cells, self.rows)], [*map(_rank_cells, self.ranks)]
        return [(_HEADS, of_agent), *([(rank.HEADS, of_rank)] if of_rank else [])]

    def _remarks(self) -> list[str]:
        failures = [f"{each.name} failed: {each.reason}" for each in self.failed]
        drops = [
            f"{row.path} {row.command} {_size_text(row.block_bytes)} is too high: "
            f"{row.dropped_blocks:,} blocks were dropped instead of written."
            for row in self.rows
            if row.dropped_blocks
        ]
        return [*failures, *drops, *_LEGEND]


def _rank_cells(row: RankCeiling) -> tuple[str, ...]:
    rates = (f"{each:,.1f}" for each in (row.here, row.engine_thread, row.gil, row.agent_thread))
    return row.transport, row.work, _size_text(row.block_bytes), *rates


def _size_text(nbytes: int) -> str:
    return f"{nbytes >> 20} MiB" if nbytes >= _MIB else f"{nbytes >> 10} KiB"


def _scene(path: str, block_bytes: int, rounds: int, size: Size, folder: Path) -> Scene:
    # Linux refuses to map more than the machine has, even if it is never touched.
    machine_bytes = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    untouched_bytes = min(size.untouched_bytes, machine_bytes * 3 // 4)
    memory_bytes = untouched_bytes if path == MEMORY else size.memory_bytes
    settings: dict[str, Any] = {
        "control": {"listen": "127.0.0.1:0"},
        "device": {"verbs": "ibverbs"},
        "data": {"workers": 1, "spin_us": 0},
        "store": {"capacity_bytes": memory_bytes},
    }
    retrieved_bytes = memory_bytes * 3 // 4
    tier_bytes = size.tier_bytes if path in (SSD, BOTH) else 0
    if tier_bytes:
        settings["nvme"] = {
            "directories": new_directories(folder, size.directories),
            "capacity_bytes": tier_bytes // size.directories,
            "segment_bytes": size.segment_bytes,
        }
        retrieved_bytes = 2 * memory_bytes
    if path in (ENCRYPTED, BOTH):
        settings["offload"] = {"pipeline": "aes-256-gcm", **_new_keys(folder)}
    blocks = COMMAND_BLOCKS[block_bytes]
    return Scene(settings, block_bytes, blocks, retrieved_bytes, rounds, size.round_ns, tier_bytes)


def _new_keys(folder: Path) -> dict[str, str]:
    places = {"key_directory": str(folder / "keys"), "master_key_file": str(folder / "master")}
    options = [f"--{name.replace('_', '-')}={place}" for name, place in places.items()]
    output_of("kvlane_tools.command_line.main", ["keys", "init", *options], child_environment())
    return places


def output_of(module: str, arguments: list[str], environment: dict[str, str]) -> str:
    """Run a module whose standard input stays open while this process lives."""
    command = [sys.executable, "-P", "-m", module, *arguments]
    reader, writer = os.pipe()
    with open(reader, "rb") as stdin, open(writer, "wb"):
        done = subprocess.run(
            command, stdin=stdin, env=environment, capture_output=True, text=True, check=False
        )
    if done.returncode:
        raise KvlaneError((done.stderr.strip() or f"exit code {done.returncode}").splitlines()[-1])
    return done.stdout


def _ceiling(path: str, block_bytes: int, row: dict[str, Any]) -> Ceiling:
    rounds = row["rounds"]
    serial_us = {
        name: median(each["serial_ns"][name] for each in rounds) / 1000
        for name in rounds[0]["serial_ns"]
    }
    limit = max(serial_us, key=serial_us.__getitem__)
    return Ceiling(
        path,
        row["command"],
        block_bytes,
        takes=median(each["takes"] for each in rounds),
        processor_us=median(each["processor_ns"] for each in rounds) / 1000,
        serial_us=serial_us,
        limit=limit,
        gb_per_s=COMMAND_BLOCKS[block_bytes] * block_bytes / serial_us[limit] / 1000,
        reread_blocks=median(each["reread_blocks"] for each in rounds),
        dropped_blocks=row["dropped_blocks"],
    )


def metered_environment() -> dict[str, str]:
    """Return the environment of a process that has the meters and the free NIC."""
    environment = agent_environment()
    return environment | loader_variables([instruments.library_path()], environment)


def measure_rank(transport: str, block_bytes: int, rounds: int, size: Size) -> Ceilings:
    """Measure a rank's saves and loads, in a process of their own."""
    told = json.dumps([transport, block_bytes, size.prompt_bytes, rounds])
    try:
        rows = json.loads(output_of(rank.__name__, [told], metered_environment()))
    except KvlaneError as error:
        name = f"rank {transport} {_size_text(block_bytes)}"
        return Ceilings(failed=[FailedBench(name, str(error))])
    return Ceilings(ranks=[RankCeiling(**row) for row in rows])


def measure(path: str, block_bytes: int, rounds: int, size: Size) -> Ceilings:
    """Measure RETRIEVE and STORE on one path, in a process of their own."""
    environment = metered_environment()
    names = {
        each: f"{path} {each} {_size_text(block_bytes)}"
        for each in (RETRIEVE, MATCHED, FRESH, STORE)
    }
    found = Ceilings()
    with tempfile.TemporaryDirectory(prefix="kvlane-bench-ceiling-") as folder:
        try:
            scene = _scene(path, block_bytes, rounds, size, Path(folder))
            told = output_of(Scene.__module__, [json.dumps(asdict(scene))], environment)
        except KvlaneError as error:
            return Ceilings(
                failed=[FailedBench(name, str(error)) for name in (names[RETRIEVE], names[STORE])]
            )
    for row in json.loads(told):
        if row["failed"]:
            found.failed.append(FailedBench(names[row["command"]], f"{row['failed']} commands"))
        else:
            found.rows.append(_ceiling(path, block_bytes, row))
    return found


def run(rounds: int, progress: Progress) -> Ceilings:
    """Measure every path and every transport with each size of blocks."""
    found = Ceilings()
    for measuring, names, sizes in (
        (measure, PATHS, COMMAND_BLOCKS),
        (measure_rank, RANK_TRANSPORTS, RANK_BLOCK_BYTES),
    ):
        for name, block_bytes in product(names, sizes):
            progress(f"{name}, {_size_text(block_bytes)}")
            more = measuring(name, block_bytes, rounds, Size())
            found.rows += more.rows
            found.failed += more.failed
            found.ranks += more.ranks
    return found
