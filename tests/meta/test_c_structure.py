"""The calls between the files of a C library form no circle."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from graphlib import CycleError, TopologicalSorter

import pytest

from emulator.ibverbs.libraries import SOURCES


def calls(sources: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Each C file with another one, whose function it names outside comments and strings."""
    code = {name: re.sub(r'(?s)/\*.*?\*/|".*?"', "", text) for name, text in sources.items()}
    for owner, text in code.items():
        functions = set(re.findall(r"(?m)^(?!static)\w[\w *]*?\(?\b(\w+)\)?\([^;{]*\{", text))
        for user, other in code.items():
            if user != owner and functions.intersection(re.findall(r"(?<![\w.>])\w+", other)):
                yield user, owner


def circle(uses: Iterable[tuple[str, str]]) -> list[str]:
    graph: TopologicalSorter[str] = TopologicalSorter()
    for user, used in uses:
        graph.add(user, used)
    try:
        graph.prepare()
    except CycleError as error:
        return error.args[1]
    return []


@pytest.mark.parametrize("library", ["verbs", "cm"])
def test_c_files_form_no_circle(library: str) -> None:
    files = [*SOURCES.glob("*.c"), *(SOURCES / library).rglob("*.c")]
    found = set(calls({path.name: path.read_text("utf-8") for path in files}))
    assert found
    assert circle(found) == []


def test_control_c_circle() -> None:
    first = "int *a(int x)\n{\n    return b();\n}"
    assert set(circle(calls({"a.c": first, "b.c": "int b(void) { a(1); }"}))) == {"a.c", "b.c"}
    assert circle(calls({"a.c": first, "b.c": "int b(void) { /* a(1); */ }"})) == []
