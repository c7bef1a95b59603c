"""Kernels read the same record fields with and without the compiler.

As plain Python, ``record.trace`` is numpy's method even if the record has a field of that name.
"""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterable
from importlib import import_module

import numpy as np

from tests.support.repository import module_name, package_files


def field_names(value: object) -> Iterable[str]:
    """The fields of a dtype, or of a class that may declare a record."""
    if isinstance(value, np.dtype):
        return value.names or ()
    if isinstance(value, type) and not issubclass(value, tuple):
        return [name for part in value.__mro__ for name in inspect.get_annotations(part)]
    return ()


def hidden_fields(source: str, values: Iterable[object]) -> set[str]:
    """Return the fields of the records among ``values`` that ``source`` cannot read by a dot."""
    fields = {name for each in values for name in field_names(each)}
    nodes = list(ast.walk(ast.parse(source)))
    # An assignment reaches the field in both modes.
    assigned = {target for node in nodes if isinstance(node, ast.Assign) for target in node.targets}
    dotted = {node.attr for node in set(nodes) - assigned if isinstance(node, ast.Attribute)}
    return fields & dotted & set(dir(np.record))


def test_no_kernel_names_a_field_that_numpy_hides() -> None:
    kernels = [path for path in package_files() if path.name.endswith("_kernels.py")]
    assert kernels
    for path in kernels:
        values = vars(import_module(module_name(path))).values()
        assert not hidden_fields(path.read_text(), values), f"{path}: rename the field"


def test_control_hidden_fields() -> None:
    job = np.dtype([("trace", "i8"), ("flags", "i8"), ("keys_at", "i8")])
    assert hidden_fields("job.flags = job.trace, job['flags'], job.keys_at", [job]) == {"trace"}
    pool = type("Pool", (), {"__annotations__": {"size": "int"}})
    assert hidden_fields("pool.size", [pool]) == {"size"}
