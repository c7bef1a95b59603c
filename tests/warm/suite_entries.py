"""The entries that tests use beyond the catalogue. ``make entries TESTS=...`` records them."""

from __future__ import annotations

import functools
import json
from pathlib import Path
from typing import Any

from kvlane.kernels.jit import catalogue, folder
from kvlane.kernels.jit.ahead import compile_rows, mark_compiled
from kvlane.kernels.jit.dispatch import SUFFIX, Entry

FILE = Path(__file__).with_suffix(".json")
SET = "tests"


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
    entries = [(row, entry_of(row)) for row in all_rows()]
    compile_rows([row for row, entry in entries if entry.stored_code() is None], tuples())
    # An entry that has failed in a worker raises its whole error here.
    symbols = {symbol for _, entry in entries for symbol in entry.machine_code().with_callees()}
    mark_compiled(catalogue.sets())
    return [path for symbol in symbols for path in folder.files_of(symbol + SUFFIX)]
