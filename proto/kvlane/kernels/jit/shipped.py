"""Entries that a platform wheel carries, and whether they fit this machine.

Their machine code meets numba only in a few C functions and their structs. These are the same in
all of ``NUMBA_RELEASES``, so the release that has compiled the code need not be the one that runs.
"""

from __future__ import annotations

import functools
import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numba

from kvlane.kernels.jit.machine_code import MachineCode, is_defined, read
from kvlane.kernels.jit.origin import host_features, origin

FOLDER = Path(__file__).with_name("compiled")
ORIGIN_FILE = "origin.json"
INDEX_FILE = "index.json"
"""The names of the shipped sets, and the symbol of each entry by its ``shipped_key``."""

NUMBA_RELEASES = ("0.63", "0.64", "0.65", "0.66", "0.67", "0.68")
"""docs/internals/kernels.md has the checks for a new release, and for a new function."""
NUMBA_FUNCTIONS = frozenset(
    {
        "NRT_Free",
        "NRT_MemInfo_alloc_aligned",
        "NRT_MemInfo_call_dtor",
        "NRT_MemInfo_new_varsize_dtor",
        "NRT_MemInfo_varsize_realloc",
        "NRT_adapt_ndarray_from_python",
        "NRT_adapt_ndarray_to_python_acqref",
        "numba_adapt_ndarray",
        "numba_attempt_nocopy_reshape",
        "numba_do_raise",
        "numba_extract_record_data",
        "numba_frexp",
        "numba_gil_ensure",
        "numba_gil_release",
        "numba_release_buffer",
        "numba_runtime_build_excinfo_struct",
        "numba_unpickle",
    }
)
"""The only C functions of numba that shipped code may call."""


@dataclass(frozen=True)
class Baseline:
    """The oldest processor that a wheel serves, by LLVM's names."""

    name: str
    features: tuple[str, ...]


BASELINES = {
    # System V ABI for AMD64, table 3.1: the levels v2 and v3.
    "x86_64": Baseline(
        "x86-64-v3",
        (
            *("cx16", "popcnt", "sahf", "sse3", "sse4.1", "sse4.2", "ssse3"),
            *("avx", "avx2", "bmi", "bmi2", "f16c", "fma", "lzcnt", "movbe", "xsave"),
        ),
    ),
    "aarch64": Baseline("generic", ()),
}
TUNED = {"aarch64": Baseline("cortex-a78", ("crc", "dotprod", "fullfp16", "lse", "rcpc", "rdm"))}
"""A newer processor, whose entries lie in a subfolder of its name. BlueField-3 has this one."""


@functools.cache
def folder() -> Path | None:
    """The folder of the wheel's entries; None when there are none that fit."""
    if not FOLDER.is_dir() or misfit():
        return None
    tuned = TUNED.get(origin()["architecture"])
    if tuned and numba.config.CPU_NAME is None and set(tuned.features) <= host_features():
        return FOLDER / tuned.name if (FOLDER / tuned.name).is_dir() else FOLDER
    return FOLDER


def sets() -> list[str]:
    """The names of the sets that are shipped and fit."""
    place = folder()
    return list(_index(place)["sets"]) if place else []


def code_of(shipped_key: str) -> MachineCode | None:
    """An entry's code; None unless it is whole, and this process has all that it imports."""
    place = folder()
    if place is None or (symbol := _index(place)["symbols"].get(shipped_key)) is None:
        return None
    if (code := read(symbol, lambda name: [place / name])) is None:
        return None
    imports = {name for each in code.with_callees().values() for name in each.imports}
    return code if all(map(is_defined, imports)) else None


@functools.cache
def _index(place: Path) -> dict[str, Any]:
    empty: dict[str, Any] = {"sets": [], "symbols": {}}
    try:
        return empty | dict(json.loads((place / INDEX_FILE).read_bytes()))
    except (OSError, ValueError, TypeError):
        return empty


def _is_supported(release: object) -> bool:
    return str(release).startswith(tuple(f"{each}." for each in NUMBA_RELEASES))


def misfit() -> str:
    """The reason why the wheel's entries do not fit; empty when they fit or there are none."""
    if not FOLDER.is_dir():
        return ""
    try:
        theirs = dict(json.loads((FOLDER / ORIGIN_FILE).read_bytes()))
    except (OSError, ValueError, TypeError):
        return f"the wheel's {ORIGIN_FILE} cannot be read"
    are_compatible = _is_supported(theirs.get("numba")) and _is_supported(origin()["numba"])
    may_differ = ("numba", "llvmlite") if are_compatible else ()
    for name, ours in origin().items():
        if theirs.get(name) != ours and name not in may_differ:
            return f"the wheel's kernels are for {name} {theirs.get(name)}, not {ours}"
    baseline = BASELINES[theirs["architecture"]]
    if lacking := sorted(set(baseline.features) - host_features()):
        return f"the wheel's kernels need {', '.join(lacking)}, which this processor lacks"
    if (asked := numba.config.CPU_NAME) not in (None, baseline.name):
        return f"the wheel's kernels are for {baseline.name}, and NUMBA_CPU_NAME is {asked}"
    return ""
