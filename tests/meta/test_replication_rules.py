"""Errors are not cut apart, and the parts of replication are whole and state their invariants."""

import ast
import re

import pytest

from tests.support.repository import ROOT, package_files

REPLICATION = (
    "dpu_agent/cluster/",
    "dpu_agent/nvmeof/values/",
    "dpu_agent/conversations/",
    "dpu_agent/backup/",
)
_CUT = re.compile(r"""\.(r?partition|r?split|replace)\(\s*["'](; ?|, so )["']""")
_OWN_RECORDS = {"self._probe", "self.summary"}
"""Plain records that their holder has made."""


def sources(*folders):
    named = ((str(path.relative_to(ROOT)), path) for path in package_files())
    return {name: path.read_text() for name, path in named if name.startswith(folders or "")}


def foreign_assignments(source):
    """Return the assigned attributes of an object's collaborators."""
    found = []
    for function in ast.walk(ast.parse(source)):
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        given = {each.arg for each in ast.walk(function.args) if isinstance(each, ast.arg)}
        given = given - {"self"} if function.name == "__init__" else set()
        for node in ast.walk(function):
            if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
                owner = ast.unparse(node.value)
                if owner.startswith("self.") or owner.partition(".")[0] in given:
                    found += [] if owner in _OWN_RECORDS else [ast.unparse(node)]
    return found


def states_without_asserting(source):
    """Return whether a module has only one of the list of invariants and their check."""
    tree = ast.parse(source)
    checks = [
        node
        for node in ast.walk(tree)
        if isinstance(node, ast.FunctionDef) and node.name == "_assert_invariants"
    ]
    asserts = [any(isinstance(node, ast.Assert) for node in ast.walk(each)) for each in checks]
    return ("\nInvariants:\n" in (ast.get_docstring(tree) or "")) != (any(asserts) and all(asserts))


def test_only_the_error_class_cuts_a_message():
    assert [name for name, source in sources().items() if _CUT.search(source)] == []


@pytest.mark.slow
def test_no_part_sets_the_attributes_of_another():
    found = {name: foreign_assignments(source) for name, source in sources(*REPLICATION).items()}
    # The node completes the message that describes it.
    assert {n: each for n, each in found.items() if each} == {
        "dpu_agent/cluster/protocol/node.py": ["me.withholds"]
    }


@pytest.mark.slow
def test_stated_invariants_are_asserted():
    named = sources(*REPLICATION).items()
    assert [name for name, source in named if states_without_asserting(source)] == []


def test_control_rules():
    assert _CUT.search('str(error).partition("; ")[0]')
    assert foreign_assignments("def __init__(self, a):\n a.b, self.c = 1, 2") == ["a.b"]
    assert foreign_assignments("def f(self, a):\n a.b = self._edge.c = 1") == ["self._edge.c"]
    assert states_without_asserting('"""A.\n\nInvariants:\n- B.\n"""')
    assert states_without_asserting("def _assert_invariants(self):\n assert self")
