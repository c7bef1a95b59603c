"""Imports form no circle."""

from __future__ import annotations

import ast
from collections.abc import Mapping
from graphlib import CycleError, TopologicalSorter

import pytest

from tests.support.repository import module_name, package_files


def our_sources() -> dict[str, str]:
    """Sources by module, without the drop-in, whose circles are those of pyverbs."""
    sources = {module_name(path): path.read_text("utf-8") for path in package_files()}
    return {name: text for name, text in sources.items() if not name.startswith("emulator.pyverbs")}


def circle(sources: Mapping[str, str]) -> list[str]:
    """One circle of imports; imports in functions and under TYPE_CHECKING count too."""
    graph: TopologicalSorter[str] = TopologicalSorter()
    for module, source in sources.items():
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Import):
                graph.add(module, *(alias.name for alias in node.names))
            elif isinstance(node, ast.ImportFrom):
                assert not node.level, f"{module} has a relative import; make it absolute"
                names = [f"{node.module}.{alias.name}" for alias in node.names]
                graph.add(module, *(name if name in sources else node.module for name in names))
    try:
        graph.prepare()
    except CycleError as error:
        return error.args[1]
    return []


@pytest.mark.slow
def test_imports_form_no_circle() -> None:
    assert circle(our_sources()) == []


@pytest.mark.parametrize(
    "back", ["import p.a", "if TYPE_CHECKING:\n from p.a import A", "def f():\n from p import a"]
)
def test_control_circle(back: str) -> None:
    assert set(circle({"p.a": "import p.b", "p.b": back})) == {"p.a", "p.b"}
    assert circle({"p.a": "", "p.b": back}) == []
