"""The integrations reach an engine's private parts only through its table in ``private_parts``."""

from __future__ import annotations

import ast
import re
from collections.abc import Collection, Iterator
from importlib import import_module

import pytest

from host_driver.integrations.private_parts.table import Part
from tests.support.repository import ROOT, relative

INTEGRATIONS = ROOT / "host_driver/integrations"
TABLES = INTEGRATIONS / "private_parts"
NOT_OF_AN_ENGINE = {"_replace", "_asdict", "_fields", "_call", "_C"}
"""Private names that belong to named tuples or to the driver, and the module of a row."""
DONE_WITHOUT = {"_commit_hash"}
"""Only older releases of transformers have this second source of a commit."""
FOR_TABLES = {"wraps", "update_wrapper", "currentframe", "_getframe", "f_back", "f_locals"}
_PRIVATE = re.compile(r"_[A-Za-z]\w*")


def listed_names() -> set[str]:
    for file in TABLES.glob("[a-z]*.py"):
        import_module(f"host_driver.integrations.private_parts.{file.stem}")
    return {part.member for table in Part.__subclasses__() for part in table}


def bypasses(source: str, listed: Collection[str]) -> list[str]:
    """Wrappers, searches of the stack, and others' names with an underscore that have no row."""
    nodes = list(ast.walk(ast.parse(source)))
    functions = {each.name for each in nodes if isinstance(each, ast.FunctionDef)}
    own = functions | {each.id for each in nodes if isinstance(each, ast.Name)}
    for each in nodes:
        if isinstance(each, ast.Attribute) and isinstance(each.ctx, ast.Store) and _is_own(each):
            own.add(each.attr)
    allowed = {*listed, *own, *NOT_OF_AN_ENGINE, *DONE_WITHOUT}
    found = [name for each in nodes for name in _names_in(each)]
    return [
        *(name for name in found if name in FOR_TABLES),
        *(name for name in found if _PRIVATE.fullmatch(name) and name not in allowed),
        *(ast.unparse(each) for each in nodes if _replaces_a_method(each, functions)),
    ]


def _is_own(attribute: ast.expr) -> bool:
    return re.fullmatch(r"(self|cls)\.\w+", ast.unparse(attribute)) is not None


def _names_in(node: ast.AST) -> Iterator[str]:
    if isinstance(node, ast.Attribute):
        yield node.attr
    elif isinstance(node, ast.ImportFrom):
        yield from (alias.name for alias in node.names)
    elif isinstance(node, ast.Call) and ast.unparse(node.func) in ("getattr", "hasattr", "setattr"):
        yield from (str(each.value) for each in node.args[1:2] if isinstance(each, ast.Constant))


def _replaces_a_method(node: ast.AST, functions: Collection[str]) -> bool:
    """Whether a function of this module is put into another object."""
    if isinstance(node, ast.Call) and ast.unparse(node.func) == "setattr":
        values = node.args[2:]
    elif isinstance(node, ast.Assign) and any(
        isinstance(each, ast.Attribute) and isinstance(each.ctx, ast.Store) and not _is_own(each)
        for target in node.targets
        for each in ast.walk(target)
    ):
        values = node.value.elts if isinstance(node.value, ast.Tuple) else [node.value]
    else:
        return False
    texts = [ast.unparse(each).removeprefix("self.") for each in values]
    return any(each in functions or each.startswith(("partial(", "lambda")) for each in texts)


def test_no_integration_bypasses_the_tables() -> None:
    files = [each for each in INTEGRATIONS.rglob("*.py") if each.parent != TABLES]
    assert files
    listed = listed_names()
    found = {relative(each): bypasses(each.read_text("utf-8"), listed) for each in files}
    assert {name: uses for name, uses in found.items() if uses} == {}, "add a row, and use it"


@pytest.mark.parametrize(
    "source",
    [
        "scheduler._queue",
        "self._of_the_base_class",
        "getattr(core, '_queue', None)",
        "from vllm.core import _queue",
        "from functools import wraps",
        "inspect.currentframe()",
        "def step(): ...\ncore.step = step",
        "def step(): ...\ncore.step, core.other = step, 1",
        "def step(): ...\nsetattr(core, name, step)",
        "def step(self): self.core.step = self.step",
        "core.step = partial(step, core)",
        "core.step = lambda: None",
    ],
)
def test_control_bypasses(source: str) -> None:
    assert len(bypasses(source, {"_listed"})) == 1


@pytest.mark.parametrize(
    "source", ["core._listed", "self._own = 1\nself._own", "core.limit = 3", "VllmPart.A.wrap(f)"]
)
def test_control_allowed(source: str) -> None:
    assert bypasses(source, {"_listed"}) == []
