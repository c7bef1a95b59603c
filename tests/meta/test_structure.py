"""Imports form no circle, ``kvlane`` has only shared modules, and the store hides its kernels."""

from __future__ import annotations

import ast
from collections import Counter
from collections.abc import Iterator, Mapping
from graphlib import CycleError, TopologicalSorter
from itertools import accumulate

import pytest

from tests.support.repository import module_name, package_files

SIBLINGS = ("dpu_agent", "host_driver", "emulator")
UNSHARED = (
    *("kvlane.events.reader", "kvlane.events.directory", "kvlane.trace"),  # users import them
    *("kvlane.cluster", "kvlane.opi"),  # these paths are names on the wire
    "kvlane.kernels.jit",  # the compiler has programs of its own
)
ABOVE_THE_DATA_PATH = (
    *("dpu_agent.backup", "dpu_agent.cluster", "dpu_agent.conversations", "dpu_agent.nvmeof"),
    *("dpu_agent.upkeep", "dpu_agent.core", "dpu_agent.control", "dpu_agent.telemetry"),
)
PYVERBS_ANNOTATIONS = {
    "emulator.pyverbs.addr": "emulator.pyverbs.pd",  # an AH takes a PD
    "emulator.pyverbs.wr": "emulator.pyverbs.mr",  # a SendWR binds an MW
}
"""Imports for annotations, which close circles because pyverbs' own classes do."""


def our_sources() -> dict[str, str]:
    """Sources by module."""
    return {module_name(path): path.read_text("utf-8") for path in package_files()}


def named_modules(module: str, source: str) -> Iterator[str]:
    """Names that may be imported: also in functions, for annotations, and by ``import_module``."""
    is_dynamic = "import_module(" in source
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert not node.level, f"{module} has a relative import; make it absolute"
            yield from (f"{node.module}.{alias.name}" for alias in node.names)
        elif is_dynamic and isinstance(node, ast.Constant) and "." in str(node.value):
            yield from {str(node.value)}.difference(path_to(module))  # its packages are loaded


def path_to(name: str) -> list[str]:
    """A dotted name, after the packages above it."""
    return list(accumulate(name.split("."), "{}.{}".format))


def imports(sources: Mapping[str, str]) -> dict[str, set[str]]:
    """The modules that each module imports, with the packages that this runs first."""
    graph: dict[str, set[str]] = {module: set() for module in sources}
    for module, source in sources.items():
        for name in named_modules(module, source):
            found = [each for each in path_to(name) if each in sources]
            graph[module] |= {*found[-1:], *set(found).difference(path_to(module))} - {module}
    return graph


def circle(sources: Mapping[str, str]) -> list[str]:
    """One circle of imports, or none."""
    needs = imports(sources).items()
    graph = TopologicalSorter({name: of - {PYVERBS_ANNOTATIONS.get(name)} for name, of in needs})
    try:
        graph.prepare()
    except CycleError as error:
        return error.args[1]
    return []


def unshared(sources: Mapping[str, str]) -> set[str]:
    """The modules of ``kvlane`` that fewer than two siblings reach."""
    graph, users = imports(sources), Counter[str]()
    shared = {module for module in graph if path_to(module)[0] == "kvlane"}
    for sibling in SIBLINGS:
        reached, new = set(), {module for module in graph if path_to(module)[0] == sibling}
        while new := shared.intersection(set().union(*map(graph.get, new))) - reached:
            reached |= new
        users.update(reached)
    return {module for module in shared if users[module] < 2}


@pytest.mark.slow
def test_imports_form_no_circle() -> None:
    assert circle(our_sources()) == []


@pytest.mark.parametrize(
    "back",
    [
        "import p.a",
        "if TYPE_CHECKING:\n from p.a import A",
        "def f():\n from p import a",
        "NAME = 'p.a'\nimport_module(NAME)",
        "import p.a.inner",
    ],
)
def test_control_circle(back: str) -> None:
    assert set(circle({"p.a": "import p.b", "p.b": back})) == {"p.a", "p.b"}
    assert circle({"p.a": "", "p.b": back}) == []


@pytest.mark.slow
def test_each_module_of_kvlane_has_two_users() -> None:
    stray = [name for name in unshared(our_sources()) if set(path_to(name)).isdisjoint(UNSHARED)]
    assert stray == [], "move these into the package that uses them"


def test_control_unshared() -> None:
    users = {"dpu_agent": "import kvlane.a, kvlane.c", "emulator": "import kvlane.a"}
    shared = {"kvlane.a": "import kvlane.b", "kvlane.b": "", "kvlane.c": ""}
    assert unshared(users | shared | {"kvlane_tools": "import kvlane.c"}) == {"kvlane.c"}


def users_of_store_kernels(sources: Mapping[str, str]) -> set[str]:
    """The upper modules that import a kernel of the store. Kernels may: they call only kernels."""
    return {
        module
        for module, needs in imports(sources).items()
        if module.startswith(ABOVE_THE_DATA_PATH) and not module.endswith("_kernels")
        if any(each.startswith("dpu_agent.cache.") and each.endswith("_kernels") for each in needs)
    }


@pytest.mark.slow
def test_the_upper_layers_call_no_kernel_of_the_store() -> None:
    assert users_of_store_kernels(our_sources()) == set()


def test_control_store_kernels() -> None:
    names = "dpu_agent.core.agent", "dpu_agent.core._own_kernels", "dpu_agent.data.server"
    sources = dict.fromkeys(names, "import dpu_agent.cache._a_kernels")
    assert users_of_store_kernels(sources | {"dpu_agent.cache._a_kernels": ""}) == {names[0]}
