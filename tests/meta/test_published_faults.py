"""Each fault in docs/internals/published-faults.md has a test that is named for it."""

from __future__ import annotations

import ast
import re
from pathlib import Path
from typing import NamedTuple

from tests.support.repository import ROOT, relative

PAGE = (ROOT / "docs/internals/published-faults.md").read_text()
TESTS = ROOT / "tests/faults"


class Fault(NamedTuple):
    """A row of the table."""

    number: int
    reference: str
    tests: list[str]
    """As ``path::name``."""


def faults(text: str) -> list[Fault]:
    """The rows of the first table."""
    table = text.split("\n## ")[0]
    rows = re.findall(r"^\| (\d+) \| ([^|]*) \| [^|]+ \| ([^|]*) \|$", table, re.M)
    return [
        Fault(int(number), reference, re.findall(r"`(tests/[^`]+)`", tests))
        for number, reference, tests in rows
    ]


def docstrings(path: Path) -> dict[str, str]:
    """Return each test's docstring by ``path::name``, without importing the file."""
    if not path.is_file():
        return {}
    functions = [
        node
        for node in ast.parse(path.read_text()).body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name[:5] == "test_"
    ]
    return {f"{relative(path)}::{node.name}": ast.get_docstring(node) or "" for node in functions}


def complaints(fault: Fault) -> list[str]:
    """Report a row's missing tests, and a first test that does not cite the fault."""
    if not fault.tests:
        return [f"{fault.number}: no test"]
    told = {name: docstrings(ROOT / name.split("::")[0]).get(name) for name in fault.tests}
    missing = [f"{fault.number}: no {name}" for name, text in told.items() if text is None]
    if not missing and fault.reference not in (told[fault.tests[0]] or ""):
        return [f"{fault.number}: {fault.tests[0]} does not say {fault.reference}"]
    return missing


def test_each_has_a_test_that_names_it() -> None:
    assert [text for fault in faults(PAGE) for text in complaints(fault)] == []


def test_each_test_of_a_fault_is_in_the_table() -> None:
    listed = {name for fault in faults(PAGE) for name in fault.tests}
    written = {name for path in TESTS.glob("test_*.py") for name in docstrings(path)}
    assert written
    assert written - listed == set()


def test_control() -> None:
    here = "tests/meta/test_published_faults.py"
    row = f"| 7 | other#1 | here | `{here}::test_x`<br>`gone.py::test_y` |"
    assert faults(f"# Faults\n\n{row}\n") == [Fault(7, "other#1", [f"{here}::test_x"])]
    assert complaints(Fault(7, "other#1", [])) == ["7: no test"]
    assert complaints(Fault(7, "other#1", [f"{here}::test_x"])) == [f"7: no {here}::test_x"]
    silent = f"{here}::test_control"
    assert complaints(Fault(7, "other#1", [silent])) == [f"7: {silent} does not say other#1"]
