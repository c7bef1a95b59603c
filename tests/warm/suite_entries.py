"""The entries that tests use beyond the catalogue. ``make entries TESTS=...`` records them."""

from __future__ import annotations

import functools
import json
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

from kvlane.jit import catalogue, folder
from kvlane.jit.ahead import compile_sets
from kvlane.jit.dispatch import SUFFIX, Entry
from kvlane.jit.progress import to_stderr
from kvlane.system.processors import usable_processors

FILE = Path(__file__).with_suffix(".json")
SET = "tests"
_MOST_WORKERS = 4


def rows() -> list[list[Any]]:
    """The rows of the file."""
    return json.loads(FILE.read_bytes())["sets"][SET]


def all_rows() -> list[list[Any]]:
    """The rows of the catalogue and of the file."""
    return [row for each in (*catalogue.sets().values(), rows()) for row in each]


@functools.cache
def tuples() -> dict[str, Any]:
    """The fields of named tuples. A name without a digest follows the catalogue's changes."""
    shared = catalogue.tuples()
    plain = {name.partition("#")[0]: fields for name, fields in shared.items()}
    return json.loads(FILE.read_bytes())["tuples"] | shared | plain


def entry_of(row: list[Any]) -> Entry:
    """Import the kernel of a row."""
    return catalogue.entry_of(row, tuples())


def compile_row(row: list[Any]) -> str:
    """Compile an entry unless it is cached; return the failure, or an empty text."""
    try:
        entry_of(row).machine_code()
    except Exception as error:
        return f"{row[0]}: {type(error).__name__}: {error}"
    return ""


def compile_all() -> list[Path]:
    """Compile the catalogue and the tests' entries, and return their files."""
    compile_sets(catalogue.sets())
    by_file = {entry_of(row).key + SUFFIX: row for row in all_rows()}
    missing = [row for name, row in by_file.items() if not folder.has(name)]
    if missing:
        to_stderr(f"compiling {len(missing)} kernels for the tests")
        workers = min(usable_processors(), _MOST_WORKERS)
        with ProcessPoolExecutor(workers, multiprocessing.get_context("spawn")) as pool:
            failures = [failure for failure in pool.map(compile_row, missing) if failure]
        if failures:
            raise TypeError("\n".join(failures))
    return [path for name in by_file for path in folder.files_of(name)]
