"""``make entries``: run programs, and write the entries that they use into the catalogue.

A row that a run does not reach stays while it is valid, so timing removes none.
With ``--check`` nothing is written, and an entry that its set lacks ends the run with code 1.
Other arguments name tests, whose entries go into the tests' own list.
"""

from __future__ import annotations

import functools
import json
import shlex
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from dpu_agent.cache.policy.registry import POLICIES
from kvlane.base.system.processors import usable_processors
from kvlane.kernels import warm_ups
from kvlane.kernels.jit import catalogue
from tests.support.plugins.compiled_ahead import LAZY_VARIABLE
from tests.support.programs import environment
from tests.support.repository import PACKAGES, ROOT, SOURCE_ROOTS
from tests.warm import suite_entries

_SERVE = "tests.warm.programs serve"
_RESTART = "tests.warm.programs restart"
_IDLE = "tests.warm.programs idle"
_KVLANE = "kvlane_tools.command_line.main"
_BUDGET = "--set=nvme.drive_writes_per_day=1"
_FILES = "--nvme=. --nvme-capacity=64MiB --nvme-segment=8MiB"
_TRACE = "trace.jsonl"
_VIRTUAL = f"{_KVLANE} replay {_TRACE} --virtual --tier=dram=1GiB --tier=nvme=4GiB"
_POLICY_SETS = tuple(warm_ups.policy_sets(POLICIES))
_NICS = ("nic-udp", "nic-shm", warm_ups.TCP, warm_ups.HARDWARE)
_START = (*_NICS, warm_ups.AGENT, warm_ups.DRIVER, *_POLICY_SETS)


@dataclass(frozen=True)
class Recipe:
    """A set: the entries that some programs use, from some packages, less those of other sets."""

    programs: tuple[str, ...]
    packages: tuple[str, ...] = tuple(PACKAGES)
    without: tuple[str, ...] = ()


def _tests(*names: str) -> str:
    """The program that runs some unit tests."""
    return shlex.join(["pytest", "-q", *(f"{ROOT}/tests/unit/{name}.py" for name in names)])


RECIPES = {
    "nic-udp": Recipe((f"{_SERVE} udp",), ("emulator", "kvlane.kernels.native._sleep_kernels")),
    warm_ups.AGENT: Recipe((f"{_SERVE} udp",), ("dpu_agent", "kvlane."), _POLICY_SETS),
    "nic-shm": Recipe((f"{_SERVE} pcie",), ("emulator", "kvlane.")),
    warm_ups.TCP: Recipe(
        (_tests("kvlane/transport/verbs/test_verbs_contract") + " -k tcp",),
        ("kvlane.transport.tcp", "kvlane.kernels.native._sleep_kernels"),
    ),
    warm_ups.HARDWARE: Recipe(
        (_tests("kvlane/transport/hardware/test_hardware_device"),),
        ("kvlane.transport.hardware", "kvlane.kernels.native._sleep_kernels"),
    ),
    warm_ups.FABRIC: Recipe(
        (f"{_KVLANE} fabric simulate victim", _tests("emulator/fabric/test_live_switch")),
        ("emulator.fabric",),
    ),
    warm_ups.TIERS: Recipe(
        (f"{_RESTART} pcie {_FILES}", f"{_IDLE} {_FILES}", f"{_IDLE} {_FILES} {_BUDGET}"),
        without=_START,
    ),
    warm_ups.CLUSTER: Recipe(("tests.warm.programs cluster",), without=_START),
    warm_ups.PYVERBS: Recipe(
        (
            _tests(
                *(
                    f"emulator/pyverbs/test_pyverbs_{part}"
                    for part in ("qp", "posting", "cq", "srq")
                )
            ),
        ),
        without=("nic-udp",),
    ),
    warm_ups.IBVERBS: Recipe(
        (
            f"pytest -q {ROOT}/tests/integration/rdma/test_ibverbs_library.py "
            "-k 'two and test_verb'",
        ),
        without=("nic-udp",),
    ),
    warm_ups.SANITIZER: Recipe(
        (f"pytest -q {ROOT}/tests/integration/rdma/test_sanitizer.py -k read_then_send",),
        without=("nic-udp", warm_ups.IBVERBS),
    ),
    warm_ups.ENGINES: Recipe(
        (f"pytest -q {ROOT}/tests/integration/rdma/test_ibverbs_mkeys.py -k ciphertext_of",),
        without=("nic-udp", warm_ups.IBVERBS),
    ),
    warm_ups.DRIVER: Recipe(
        (
            f"{_SERVE} udp",
            f"{_KVLANE} replay --requests=5",
            _tests("host_driver/integrations/test_key_batches"),
        ),
        ("host_driver", "kvlane_tools.replay"),
    ),
    **{f"policy-{name}": Recipe((f"tests.warm.programs policy {name}",)) for name in POLICIES},
    warm_ups.TENANTS: Recipe(
        (f"{_SERVE} pcie '--set=tenants.a={{share: 0.5, policy: reuse}}'",), without=_START
    ),
    warm_ups.EVENTS: Recipe((f"{_SERVE} pcie --set=events.endpoint=ipc://events",), without=_START),
    warm_ups.OFFLOAD: Recipe(("tests.warm.programs offload",)),
    warm_ups.CODEC: Recipe(("tests.warm.programs codec",)),
    warm_ups.NVME: Recipe(("tests.warm.programs nvmeof tcp",), without=_START),
    warm_ups.NVME_RDMA: Recipe(
        ("tests.warm.programs nvmeof rdma",), without=(*_START, warm_ups.NVME)
    ),
    warm_ups.ENCRYPTION: Recipe(("tests.warm.programs encryption",), without=_START),
    warm_ups.PSP: Recipe(("tests.warm.programs psp",)),
    warm_ups.PLAN: Recipe(
        (f"{_KVLANE} plan {_TRACE} --policies=all --capacities=9",), without=_POLICY_SETS
    ),
    warm_ups.VIRTUAL_REPLAY: Recipe(
        (_VIRTUAL, f"{_VIRTUAL} --prefetch=next_turn"), without=_POLICY_SETS
    ),
    "options": Recipe(
        (
            f"{_SERVE} udp --faults=drop=0.001",
            f"{_SERVE} udp --batching=messages",
            f"{_SERVE} pcie '--set=tenants.default={{stored_bytes: 1GiB}}'",
            _tests(
                "emulator/link/test_raw_bursts",
                "emulator/link/test_link_peers",
            ),
            f"{_RESTART} pcie {_FILES} --set=hbm.capacity_bytes=2MiB --set=nvme.compression=zstd "
            f"--set=nvme.prefetch=next_turn --policy=reuse --set=state.directory=.",
        ),
        without=(*_START, warm_ups.TIERS, warm_ups.PYVERBS),
    ),
}
"""Slow sets come first, because workers take them in this order."""


@functools.cache
def notes_of(program: str) -> list[dict[str, Any]]:
    """Run ``python -m PROGRAM`` in an empty folder, and return a note for each entry."""
    with tempfile.TemporaryDirectory() as folder:
        notes = Path(folder, "notes")
        notes.touch()
        rows = (
            {"timestamp": n, "input_length": 1024, "output_length": 1, "hash_ids": [n % 3, 9 + n]}
            for n in range(50)
        )
        Path(folder, _TRACE).write_text("\n".join(map(json.dumps, rows)))
        path = ":".join(map(str, (Path(__file__).with_name("recording"), *SOURCE_ROOTS)))
        done = subprocess.run(
            [sys.executable, "-m", *shlex.split(program)],
            cwd=folder,
            env=environment()
            | {"PYTHONPATH": path, "KVLANE_RECORD_TO": str(notes), LAZY_VARIABLE: "1"},
            capture_output=True,
            text=True,
        )
        if done.returncode:
            raise SystemExit(f"{program} failed:\n{done.stdout[-2000:]}{done.stderr[-3000:]}")
        return [json.loads(line) for line in notes.read_text().splitlines()]


def tuples_of(notes: list[dict[str, Any]]) -> dict[str, Any]:
    """The named tuples of some notes."""
    return {name: fields for note in notes for name, fields in note["tuples"].items()}


def kept_rows(rows: list[list[Any]], recorded_tuples: dict[str, Any]) -> set[str]:
    """The former rows, as JSON, that still compile and whose named tuples have not changed."""
    classes = tuple(name.partition("#")[0] + "#" for name in recorded_tuples)
    changed = {name for name in suite_entries.tuples() if name.startswith(classes)}
    changed -= recorded_tuples.keys()
    current = [row for row in rows if not any(name in json.dumps(row) for name in changed)]
    return {json.dumps(row) for row in current if not suite_entries.compile_row(row)}


def rows_of(name: str, known: dict[str, set[str]]) -> set[str]:
    """The known and the recorded rows of a set, as JSON."""
    recipe = RECIPES[name]
    used = [note["row"] for program in recipe.programs for note in notes_of(program)]
    rows = {json.dumps(row) for row in used if row[0].startswith(recipe.packages)}
    rows |= known.get(name, set())
    return rows.difference(*(rows_of(other, known) for other in recipe.without))


def catalogue_text(rows: dict[str, set[str]], tuples: dict[str, Any]) -> str:
    """JSON with one entry a line, so that a diff can be read. Unused tuples are left out."""
    sets = ",\n".join(
        f' "{name}": [\n  ' + ",\n  ".join(sorted(rows[name])) + "\n ]" for name in rows
    )
    used = sorted(_tuples_in(sets, tuples))
    named = ",\n".join(f' "{name}": {json.dumps(tuples[name])}' for name in used)
    return f'{{"sets": {{\n{sets}\n}},\n"tuples": {{\n{named}\n}}}}\n'


def _tuples_in(text: str, tuples: dict[str, Any]) -> set[str]:
    names = {name for name in tuples if "#" in name and name in text}
    return names.union(*(_tuples_in(json.dumps(tuples[name]), tuples) for name in names))


def run_programs() -> list[dict[str, Any]]:
    """Run the programs of all recipes, and return their notes."""
    programs = dict.fromkeys(each for recipe in RECIPES.values() for each in recipe.programs)
    with ThreadPoolExecutor(usable_processors()) as pool:
        return [note for found in pool.map(notes_of, programs) for note in found]


def write_catalogue() -> None:
    """Add the programs' entries to the catalogue, and remove the outdated ones."""
    tuples = tuples_of(run_programs())
    kept = {name: kept_rows(rows, tuples) for name, rows in catalogue.sets().items()}
    sets = {name: rows_of(name, kept) for name in RECIPES}
    catalogue.FILE.write_text(catalogue_text(sets, catalogue.tuples() | tuples))
    catalogue._content.cache_clear()
    suite_entries.tuples.cache_clear()


def write_suite_entries(notes: list[dict[str, Any]]) -> None:
    """Add entries to the tests' list, and remove the outdated and the catalogued ones."""
    tuples = tuples_of(notes)
    rows = kept_rows(suite_entries.rows(), tuples)
    rows |= {_without_digests(note["row"]) for note in notes}
    rows -= {_without_digests(row) for each in catalogue.sets().values() for row in each}
    text = catalogue_text({suite_entries.SET: rows}, suite_entries.tuples() | tuples)
    suite_entries.FILE.write_text(text)


def _without_digests(row: list[Any]) -> str:
    """A row as JSON, which names the catalogue's tuples by their classes alone."""
    text = json.dumps(row)
    for name in catalogue.tuples():
        text = text.replace(name, name.partition("#")[0])
    return text


def check() -> int:
    """Print the entries that their sets lack, and return the exit code."""
    run_programs()
    known = {name: set(map(json.dumps, catalogue.sets().get(name, []))) for name in RECIPES}
    lacking = [(name, row) for name in RECIPES for row in rows_of(name, known) - known[name]]
    for name, row in lacking:
        print(f"the set {name} lacks {row}; run make entries")
    return 1 if lacking else 0


def main(arguments: list[str]) -> int:
    """Record, then write or compare."""
    if arguments == ["--check"]:
        return check()
    if arguments:
        tests = [str(ROOT / each) for each in arguments]
        program = shlex.join(["pytest", "-q", "-ofaulthandler_timeout=0", *tests])
        write_suite_entries(notes_of(program))
    else:
        write_catalogue()
        write_suite_entries([])
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
