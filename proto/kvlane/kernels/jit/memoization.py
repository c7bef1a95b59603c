"""Memoization of the work that numba repeats for each expression. It changes no machine code.

This patches numba, so it is only for the workers, in which no program of a user runs.
"""

from __future__ import annotations

import functools
from typing import Any

from llvmlite.binding import ffi
from numba import types
from numba.core import base, ir

_PLAIN_TYPES = (types.Number, types.Boolean, types.Array, types.NumberClass, types.Record)
_call_type = types.BaseFunction.get_call_type
_abi_size = base.BaseContext.get_abi_sizeof
_call_types: dict[tuple[Any, ...], tuple[Any, Any]] = {}
_abi_sizes: dict[str, int] = {}


def memoize_numba() -> None:
    """Patch this process's numba."""
    types.BaseFunction.get_call_type = _known_call_type
    types.Record.__repr__ = functools.cache(types.Record.__repr__)
    base.BaseContext.get_abi_sizeof = _known_abi_size
    ir.Inst._rec_list_vars = _variables_in
    ffi.lib._lock._cblist.clear()  # two events for each call of LLVM, which only timers read


def _known_call_type(function: Any, context: Any, arguments: Any, keywords: Any) -> Any:
    """The signature of an operator or a built-in function for these types."""
    if keywords or not all(isinstance(each, _PLAIN_TYPES) for each in arguments):
        return _call_type(function, context, arguments, keywords)
    key = (function, *arguments)
    if key not in _call_types:
        signature = _call_type(function, context, arguments, keywords)
        _call_types[key] = (signature, function._impl_keys[signature.args])
    signature, implementation = _call_types[key]
    function._impl_keys[signature.args] = implementation  # as numba does after each search
    return signature


def _known_abi_size(context: Any, kind: Any) -> int:
    if str(kind) not in _abi_sizes:
        _abi_sizes[str(kind)] = _abi_size(context, kind)
    return _abi_sizes[str(kind)]


def _variables_in(instruction: Any, value: Any) -> list[Any]:
    """The variables in an instruction's fields, without numba's call for each other field."""
    if isinstance(value, dict):
        value = value.values()
    elif not isinstance(value, (list, tuple)):
        value = (value,)
    found = []
    for each in value:
        if isinstance(each, ir.Var):
            found.append(each)
        elif isinstance(each, ir.Inst):
            found += each.list_vars()
        elif isinstance(each, (dict, list, tuple)):
            found += _variables_in(instruction, each)
    return found
