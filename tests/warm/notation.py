"""Entries written as rows of the catalogue; ``kvlane.kernels.jit.catalogue`` reads them."""

from __future__ import annotations

import gc
import json
import re
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numba
import numpy as np
from numba import types

from kvlane.kernels.jit import ahead, catalogue
from kvlane.kernels.jit.dispatch import Entry
from kvlane.kernels.jit.origin import digest_of
from tests.support.repository import PACKAGES

_RECORDED = (*PACKAGES, "tests")


def record_entries(path: str) -> None:
    """Append a line to a file for each entry that this process uses."""
    load = Entry.load

    def load_and_note(entry: Entry) -> Any:
        if entry.kernel.py_func.__module__.partition(".")[0] in _RECORDED:
            tuples: dict[str, Any] = {}
            line = json.dumps({"row": row_of(entry, tuples), "tuples": tuples})
            with open(path, "a") as file:
                file.write(f"{line}\n")
        return load(entry)

    gc.set_threshold(1_000_000, 100, 100)
    Entry.load = load_and_note
    ahead._missing = lambda _: []  # the old catalogue may name kernels that are gone


def row_of(entry: Entry, tuples: dict[str, Any]) -> list[Any]:
    """The row of an entry; ``tuples`` receives the fields of its named tuples."""
    function = entry.kernel.py_func
    name = f"{function.__module__}:{function.__qualname__}"
    if "<locals>" in name:
        name = _global_name(lambda value: value is entry.kernel, name)
    if entry.by_address:
        return [name, catalogue.BY_ADDRESS]
    return [name, *(_written(kind, tuples) for kind in entry.arguments)]


def _written(kind: Any, tuples: dict[str, Any]) -> Any:
    if isinstance(kind, types.BaseTuple):
        fields = [_written(each, tuples) for each in kind]
        if not isinstance(kind, types.BaseNamedTuple):
            return fields
        named = kind.instance_class
        name = f"{named.__module__}:{named.__qualname__}#{digest_of(fields)[:4]}"
        tuples[name] = fields
        return name
    if isinstance(kind, types.Array):
        flags = " readonly" * (not kind.mutable) + " unaligned" * (not kind.aligned)
        return f"{_written(kind.dtype, tuples)}[{kind.ndim}{kind.layout}{flags}]"
    if isinstance(kind, types.Record):
        return _global_name(lambda value: _is_dtype_of(value, kind), str(kind))
    return str(kind)


def _is_dtype_of(value: object, kind: Any) -> bool:
    if not isinstance(value, np.dtype) or set(value.names or ()) != set(kind.fields):
        return False
    return numba.from_dtype(value) == kind


def _global_name(is_wanted: Callable[[object], bool], title: str) -> str:
    """``module:NAME`` of a value, in the module that assigns it."""
    for name, module in sorted(sys.modules.items()):
        if name.partition(".")[0] in _RECORDED:
            for variable, value in list(vars(module).items()):
                if is_wanted(value) and _assigns(module, variable):
                    return f"{name}:{variable}"
    raise LookupError(f"{title} has no name; assign it to a constant of its module")


def _assigns(module: Any, variable: str) -> bool:
    return bool(re.search(rf"^{variable}\b", Path(module.__file__).read_text(), re.MULTILINE))
