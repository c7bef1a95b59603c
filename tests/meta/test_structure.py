"""Imports form no circle, and former names keep working."""

from __future__ import annotations

import ast
from collections.abc import Mapping
from graphlib import CycleError, TopologicalSorter
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest

from kvlane.former_names import MOVED, MOVED_PACKAGES, RELOCATED, RENAMED
from tests.support.repository import module_name, package_files, run_python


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


@pytest.mark.slow
def test_former_names_import(tmp_path: Path) -> None:
    former_of = {module: former for former, module in MOVED.items()}
    lines = [
        f"import {old}, {new}; assert {old} is {new}"
        for old, new in MOVED.items()
        if old not in RELOCATED
    ]
    lines += ["from pkgutil import resolve_name", "from emulator.bench.exist import ExistSize"]
    lines += [
        f"from {module} import {old}; assert {old} == resolve_name({new!r})"
        for module, names in RELOCATED.items()
        for old, new in names.items()
    ]
    lines += [
        f"from {former_of.get(module, module)} import {old}, {new}; assert {old} is {new}"
        for module, names in RENAMED.items()
        for old, new in names.items()
    ]
    done = run_python(["-c", "\n".join(lines)], cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    with pytest.raises(ModuleNotFoundError):
        import_module("host_driver.never_was")


@pytest.mark.slow
def test_modules_of_former_packages_are_todays_modules(tmp_path: Path) -> None:
    lines = []
    for old, new in MOVED_PACKAGES.items():
        for today in map(module_name, package_files()):
            if f"{today}.".startswith(f"{new}.") and not today.endswith("__main__"):
                former = today.replace(new, old, 1)
                lines.append(f"assert find_spec({former!r}).origin == find_spec({today!r}).origin")
    lines += ["import emulator.bench.peers.redis as old, kvlane_tools.bench.peers.redis as new"]
    lines += ["assert old is new and find_spec('emulator.bench.never_was') is None"]
    program = "\n".join(["from importlib.util import find_spec", *lines])
    done = run_python(["-c", program], cwd=tmp_path)
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("module", ["emulator", "emulator.world", "emulator.cluster"])
def test_released_programs_start(module: str, tmp_path: Path) -> None:
    done = run_python(["-m", module, "--help"], cwd=tmp_path)
    assert (done.returncode, "usage" in done.stdout.lower()) == (0, True), done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("name", ["config", "trace.stored", "report.axes", "hardware.region"])
def test_former_shared_module_is_found_without_driver_or_agent(name: str, tmp_path: Path) -> None:
    program = f"from importlib.util import find_spec; assert find_spec('kvlane.{name}')"
    done = run_python(["-c", program], cwd=tmp_path)
    assert done.returncode == 0, done.stderr


def test_former_policy_functions_give_their_addresses() -> None:
    functions = import_module("dpu_agent.cache.policy.base").PolicyFunctions
    context = np.zeros(1)
    calls = functions(*(SimpleNamespace(address=n) for n in range(1, 7))).on(context)
    assert calls == (context.ctypes.data, 1, 2, 3, 4, 5, 6, 0, 0, 0)
