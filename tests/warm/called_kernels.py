"""The kernels that Python calls, read from the sources without running them."""

from __future__ import annotations

import ast
from collections.abc import Iterator, Mapping


def called_kernels(sources: Mapping[str, str]) -> set[str]:
    """``module:name`` of each kernel that is used outside the kernel modules."""
    kernels: set[str] = set()
    used: set[str] = set()
    for module, text in sources.items():
        tree = ast.parse(text)
        kernels.update(f"{module}.{node.name}" for node in tree.body if _is_kernel(node))
        if not module.endswith("kernels"):
            used.update(_imported_uses(tree))
    return {":".join(name.rsplit(".", 1)) for name in kernels & used}


def _is_kernel(node: ast.stmt) -> bool:
    decorators = node.decorator_list if isinstance(node, ast.FunctionDef) else ()
    return any(ast.unparse(each) in ("kernel", "shared_kernel") for each in decorators)


def _imported_uses(tree: ast.Module) -> Iterator[str]:
    """The full names of the imports that a module reads, and of their attributes."""
    nodes = list(ast.walk(tree))
    imported = {
        alias.asname or alias.name: f"{node.module}.{alias.name}"
        for node in nodes
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    for node in nodes:
        match node:
            case ast.Name(id=name) if name in imported:
                yield imported[name]
            case ast.Attribute(value=ast.Name(id=name)) if name in imported:
                yield f"{imported[name]}.{node.attr}"
