"""No kernel returns with a lock that it has taken, which would hang every lane."""

import ast
from itertools import product

import pytest

from tests.support.repository import package_files, relative

CHANGES = {"enter": 1, "leave": -1}


def counts_after(body, counts, exits, flags):
    """Return the possible numbers of held locks after some statements.

    ``exits`` gets those at each ``return``, ``break`` and ``continue``, by the statement's class.
    ``flags`` has a value for each variable that decides whether a lock is taken.
    """
    for statement in body:
        match statement:
            case ast.Expr(ast.Call(ast.Name(name))) if name in CHANGES:
                counts = {count + CHANGES[name] for count in counts}
            case ast.Return() | ast.Break() | ast.Continue():
                exits.setdefault(type(statement), set()).update(counts)
                return set()
            case ast.If(ast.Name(name), then, otherwise) if name in flags:
                counts = counts_after(then if flags[name] else otherwise, counts, exits, flags)
            case ast.If(_, then, otherwise):
                counts = counts_after(then, counts, exits, flags) | counts_after(
                    otherwise, counts, exits, flags
                )
            case ast.For() | ast.While():
                inner = {ast.Return: exits.setdefault(ast.Return, set())}
                ends = counts_after(statement.body, counts, inner, flags) | inner.get(
                    ast.Continue, set()
                )
                is_endless = isinstance(getattr(statement, "test", None), ast.Constant)
                counts = ends - counts if is_endless else ends | counts
                counts |= inner.get(ast.Break, set())
    return counts


def may_keep_a_lock(function):
    """Return whether a function may end with more or fewer locks than it had."""
    names = {
        node.test.id
        for node in ast.walk(function)
        if isinstance(node, ast.If) and isinstance(node.test, ast.Name)
        if ast.unparse(node.body[0]).startswith("enter(")
    }
    for values in product((False, True), repeat=len(names)):
        flags, exits = dict(zip(names, values, strict=True)), {}
        if counts_after(function.body, {0}, exits, flags).union(*exits.values()) - {0}:
            return True
    return False


def keeping_locks(source):
    functions = (each for each in ast.parse(source).body if isinstance(each, ast.FunctionDef))
    return [each.name for each in functions if may_keep_a_lock(each)]


def test_no_kernel_returns_with_a_lock():
    paths = [path for path in package_files() if path.name.endswith("_kernels.py")]
    sources = {relative(path): text for path in paths if " enter(" in (text := path.read_text())}
    assert sources
    assert {name: kept for name, text in sources.items() if (kept := keeping_locks(text))} == {}


@pytest.mark.parametrize(
    ("body", "keeps"),
    [
        ("enter(g)", True),
        ("enter(g)\n if a: return\n leave(g)", True),
        ("enter(g)\n if a: leave(g)", True),
        ("enter(g)\n for a in b:\n  if a: return\n leave(g)", True),
        ("for a in b:\n  enter(g)\n  if a: continue\n  leave(g)", True),
        ("while True:\n  enter(g)\n  if a: break\n  leave(g)", True),
        ("if a: enter(g)\n if b: leave(g)", True),
        ("if a: enter(g)\n if a: leave(g)", False),
        ("enter(g)\n for a in b:\n  if a: break\n leave(g)", False),
        ("enter(g)\n if a:\n  leave(g)\n  return\n leave(g)", False),
        ("while True:\n  enter(g)\n  if a: break\n  leave(g)\n leave(g)", False),
    ],
)
def test_control_locks(body, keeps):
    assert keeping_locks(f"def f():\n {body}") == ["f"] * keeps
