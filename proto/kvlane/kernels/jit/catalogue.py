"""The catalogue of entries, in sets that a start asks for by name.

``make entries`` records ``entries.json`` from running programs. An entry that is missing there is
compiled at its first call, so a stale catalogue costs time and never a result.
"""

from __future__ import annotations

import functools
import json
import pkgutil
from pathlib import Path
from typing import Any

import numba
from numba import types

from kvlane.kernels.jit.dispatch import Entry
from kvlane.kernels.native.calls import entry_by_address

FILE = Path(__file__).with_name("entries.json")
BY_ADDRESS = "by address"


@functools.cache
def _content() -> dict[str, Any]:
    content: dict[str, Any] = json.loads(FILE.read_bytes())
    return content


def sets() -> dict[str, list[list[Any]]]:
    """The rows of each set, slow sets first. A row is ``module:kernel`` and its argument types."""
    return dict(_content()["sets"])


def tuples() -> dict[str, Any]:
    """The field types of each named tuple that a row mentions."""
    return dict(_content()["tuples"])


def entry_of(row: list[Any], named_tuples: dict[str, Any] | None = None) -> Entry:
    """Import the kernel of a row. A row from another list brings its ``named_tuples``."""
    name, *arguments = row
    function = pkgutil.resolve_name(name)
    if arguments == [BY_ADDRESS]:
        return entry_by_address(function)
    known = named_tuples or tuples()
    return Entry(function, tuple(_type_of(each, known) for each in arguments))


def _type_of(written: Any, known: dict[str, Any]) -> Any:
    """numba's type for ``int64``, ``module:DTYPE``, ``module:NamedTuple``, ``int64[2C]`` (an array
    with its dimensions, layout and flags) or a list, which stands for a tuple."""
    if isinstance(written, list):
        return types.Tuple([_type_of(each, known) for each in written])
    if written.endswith("]"):
        element, _, form = written[:-1].partition("[")
        flags = {"readonly": "readonly" in form, "aligned": "unaligned" not in form}
        return types.Array(_type_of(element, known), int(form[0]), form[1], **flags)
    if (fields := known.get(written)) is not None:
        named = pkgutil.resolve_name(written.partition("#")[0])
        return types.BaseTuple.from_types([_type_of(each, known) for each in fields], named)
    if ":" in written:
        return numba.from_dtype(pkgutil.resolve_name(written))
    return types.boolean if written == "bool" else getattr(types, written)
