"""A function's fingerprint: a digest of everything that numba compiles into it.

It covers the bytecode, the values of the names in it, and the functions among those values.
Comments, docstrings and line numbers do not count. Attributes and globals share one table of names,
so a fingerprint may cover a value that the function does not read.
"""

from __future__ import annotations

import enum
import functools
import hashlib
import re
import struct
import sys
from dataclasses import dataclass
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
from numba import types
from numba.core.dispatcher import Dispatcher
from numba.core.extending import _Intrinsic

from kvlane.kernels.jit.origin import digest_of
from kvlane.kernels.jit.references import Reference, is_by_reference

_LIBRARIES = sys.stdlib_module_names | {"llvmlite", "numba", "numpy"}
"""Their contents count by name, as this package's do, because the cache folder depends on them."""
_PLAIN = (int, float, complex, str, bytes, bool, type(None), range, slice)
_ADDRESS = re.compile(r" at 0x\w+")


@dataclass
class _Found:
    digest: str = ""
    is_recursive: bool = False


_known: dict[Any, _Found] = {}


def fingerprint(function: Any) -> str:
    """The fingerprint that a function had at its first use in this process."""
    if function not in _known:
        _known[function] = _Walk().function(function)
    return _known[function].digest


def has_changed(function: Any) -> bool:
    """True when the program has changed one of a function's constants since its first use."""
    return fingerprint(function) != _Walk().function(function).digest


def described(value: Any) -> object:
    """Texts and numbers that stand for a constant or a numba type in all processes."""
    return _Walk().value(value, ())


class _Walk:
    """A search through the values that a function reaches."""

    def __init__(self) -> None:
        self._path: list[int] = []
        """The ids of the values that are being described, outermost first."""
        self._functions: list[tuple[int, _Found]] = [(-1, _Found())]
        """The functions among them, each with its place in the path."""

    def function(self, function: Any) -> _Found:
        code = function.__code__
        found = _Found()
        self._functions.append((len(self._path), found))
        self._path.append(id(function))
        names = _names_in(code)
        enclosed = [cell.cell_contents for cell in function.__closure__ or ()]
        found.digest = digest_of(
            self._code(code, function.__doc__),
            self._members(function.__globals__, names),
            self.value((enclosed, function.__defaults__, function.__kwdefaults__), names),
        )
        self._path.pop()
        self._functions.pop()
        return found

    def value(self, value: Any, names: tuple[str, ...]) -> object:
        """Describe a value. Of a module, only the attributes among ``names`` count."""
        if type(value) in _PLAIN:
            return value
        if isinstance(value, Dispatcher):
            options = (type(value).__name__, value.targetoptions, value.locals)
            return self._callee(value.py_func), str(options)
        if isinstance(value, FunctionType) and not _is_of_library(value.__module__):
            return self._callee(value)
        if id(value) in self._path:
            return self._cycle(value)
        self._path.append(id(value))
        parts = self._parts(value, names)
        self._path.pop()
        return parts

    def _callee(self, function: Any) -> object:
        if id(function) in self._path:
            return self._cycle(function)
        found = _known.get(function)
        # The digest of a recursive function depends on where the walk has entered the cycle.
        if found is None or found.is_recursive:
            found = self.function(function)
        if not found.is_recursive:
            _known[function] = found
        return found.digest

    def _cycle(self, value: Any) -> object:
        start = self._path.index(id(value))
        for place, found in self._functions:
            found.is_recursive |= place >= start
        return "cycle", len(self._path) - start

    def _code(self, code: CodeType, docstring: str | None = None) -> object:
        constants = code.co_consts
        if docstring is not None and constants and constants[0] is docstring:
            constants = (None, *constants[1:])
        return (
            code.co_code,
            getattr(code, "co_exceptiontable", b""),
            (code.co_argcount, code.co_kwonlyargcount, code.co_flags),
            (code.co_names, code.co_varnames),
            [self.value(each, ()) for each in constants],
        )

    def _members(self, members: dict[str, Any], names: tuple[str, ...]) -> object:
        return [(name, self.value(members[name], names)) for name in names if name in members]

    def _parts(self, value: Any, names: tuple[str, ...]) -> object:
        match value:
            case ModuleType() if _is_of_library(value.__name__):
                return value.__name__
            case ModuleType():
                return self._module(value, names)
            case CodeType():
                return self._code(value)
            case type():
                return self._class(value)
            case types.Type():
                return self._numba_type(value)
            case np.dtype():
                return _layout(value, value.isalignedstruct)
            case np.ndarray() | np.generic():
                content = hashlib.sha256(value.tobytes()).hexdigest()
                return self.value(value.dtype, ()), value.shape, value.strides, content
            case set() | frozenset():
                return sorted(repr(self.value(each, names)) for each in value)
        return self._class(type(value)), [self.value(each, names) for each in _contents(value)]

    def _module(self, module: ModuleType, names: tuple[str, ...]) -> object:
        """Each function reads other attributes, so a module that a callee names is no cycle."""
        self._path[-1] = visit = hash((id(module), names))
        if visit in self._path[self._functions[-1][0] + 1 : -1]:
            return module.__name__
        return self._members(vars(module), names)

    def _class(self, kind: Any) -> object:
        name = f"{kind.__module__}.{kind.__qualname__}"
        if _is_of_library(kind.__module__):
            return name
        if issubclass(kind, enum.Enum):
            return name, _enumerated(kind)
        if issubclass(kind, tuple) and hasattr(kind, "_fields"):
            defaults = self.value(kind.__new__.__defaults__, ())
            return name, kind._fields, defaults, is_by_reference(kind)
        members = {
            name: member
            for name, member in vars(kind).items()
            if isinstance(member, FunctionType) or not name.startswith("__")
        }
        return name, self.value((kind.__bases__, members), ())

    def _numba_type(self, kind: Any) -> object:
        """numba's name of a type lacks the fields of a named tuple, and the like."""
        match kind:
            case Reference():
                return self._numba_type(kind.whole)
            case types.BaseTuple():
                named = self._class(getattr(kind, "instance_class", tuple))
                return named, [self._numba_type(each) for each in kind]
            case types.EnumMember() | types.EnumClass():
                return str(kind), self._class(kind.instance_class)
            case types.ExternalFunction():
                return kind.symbol, str(kind.sig)
            case types.Dispatcher():
                return self.value(kind.dispatcher, ())
        return str(kind)


def _contents(value: Any) -> Any:
    """The values inside an object."""
    match value:
        case enum.Enum():
            return [value.value]
        case tuple() | list():
            return value
        case dict():
            return value.items()
        case _Intrinsic():
            return value._defn, value._prefer_literal
        case functools.partial():
            return value.func, value.args, value.keywords
        case MethodType():
            return value.__func__, value.__self__
        case property():
            return [value.fget]
        case functools.cached_property():
            return [value.func]
        case struct.Struct():
            return [value.format]
    if hasattr(value, "__dict__") and not _is_of_library(type(value).__module__):
        return vars(value).items()
    text = _ADDRESS.sub("", repr(value))
    return text, getattr(value, "__module__", None), getattr(value, "__wrapped__", None)


def _names_in(code: CodeType) -> tuple[str, ...]:
    inner = (each for each in code.co_consts if isinstance(each, CodeType))
    return sum(map(_names_in, inner), code.co_names)


def _is_of_library(module: str | None) -> bool:
    return str(module).partition(".")[0] in _LIBRARIES or str(module).startswith(
        "kvlane.kernels.jit."
    )


@functools.cache
def _enumerated(kind: Any) -> str:
    members = [(name, described(member.value)) for name, member in kind.__members__.items()]
    return digest_of(issubclass(kind, int), members)


@functools.cache
def _layout(dtype: Any, is_aligned: bool) -> str:
    """A dtype's digest. numpy's own text for it changes with the release."""
    fields = [
        (name, offset, described(kind)) for name, (kind, offset, *_) in (dtype.fields or {}).items()
    ]
    return digest_of(dtype.str, is_aligned, described(dtype.subdtype), fields)
