"""A compiled entry: its form in a file, and how a process loads it without numba's compiler."""

from __future__ import annotations

import contextlib
import ctypes
import functools
import pickle
import zlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import llvmlite.binding as llvm
from numba.core import serialize
from numba.core.environment import Environment
from numba.core.registry import cpu_target
from numba.core.runtime import rtsys

SUFFIX = ".kernel"

_shared: dict[str, MachineCode] = {}
"""The code of each shared kernel that this process has read or compiled, by its symbol."""
_addresses: dict[str, int] = {}
_environments: list[Any] = []
"""Loaded code holds the addresses of these for as long as the process lives."""


@dataclass(frozen=True)
class MachineCode:
    """An object file that defines one function."""

    symbol: str
    object_file: bytes
    constants: dict[str, list[Any]]
    """Python objects that the code uses, such as a result's dtype, by the variable for them."""
    returns: Any
    """numba's type of the result. Shipped code has None, since it must hold no object of numba."""
    functions: frozenset[str]
    """The names of the kernels that are compiled in."""
    holds_addresses: bool = False
    """True when addresses of this process are compiled in, so that no other may load it."""
    callees: frozenset[str] = frozenset()
    """The symbols of the shared kernels that it calls."""
    imports: frozenset[str] = frozenset()
    """The C functions and variables that it uses."""

    def to_bytes(self) -> bytes:
        """The content of its file; zlib's checksum tells a damaged one."""
        return zlib.compress(serialize.dumps(self))

    @staticmethod
    def from_bytes(content: bytes) -> MachineCode | None:
        """Read a file's content; None when it is damaged."""
        try:
            code: MachineCode = pickle.loads(zlib.decompress(content))
        except zlib.error:
            return None
        return code

    def share(self) -> None:
        """Make this code known to the code that calls its symbol."""
        _shared[self.symbol] = self

    def with_callees(self) -> dict[str, MachineCode]:
        """This code and all shared code below it, by symbol."""
        found = {self.symbol: self}
        pending = list(self.callees)
        while pending:
            if (symbol := pending.pop()) not in found:
                found[symbol] = _shared[symbol]
                pending += found[symbol].callees
        return found

    def load(self, module_globals: dict[str, Any]) -> int:
        """The function's address in this process. The caller holds numba's compiler lock."""
        if self.symbol not in _addresses:
            for symbol in self.callees:
                _shared[symbol].load(module_globals)
            engine = _engine()
            engine.add_object_file(llvm.ObjectFileRef.from_data(self.object_file))
            engine.finalize_object()
            for name, constants in self.constants.items():
                environment = Environment(module_globals)
                environment.consts[:] = constants
                _environments.append(environment)
                variable = ctypes.c_void_p.from_address(engine.get_global_value_address(name))
                variable.value = id(environment)
            _addresses[self.symbol] = engine.get_function_address(self.symbol)
        return _addresses[self.symbol]


def read(symbol: str, files_of: Callable[[str], Iterable[Path]]) -> MachineCode | None:
    """Read a symbol's code and that of its callees; None when one is missing or damaged."""
    for path in files_of(symbol + SUFFIX):
        with contextlib.suppress(OSError):
            if (code := MachineCode.from_bytes(path.read_bytes())) is not None:
                break
    else:
        return None
    for name in code.callees - _shared.keys():
        if (callee := read(name, files_of)) is None:
            return None
        callee.share()
    return code


def is_defined(name: str) -> bool:
    """True when this process has a C function or variable. LLVM aborts for a missing one."""
    _engine()
    return bool(llvm.address_of_symbol(name))


@functools.cache
def _engine() -> Any:
    """numba's execution engine, which knows the C functions of its runtime."""
    context = cpu_target.target_context
    rtsys.initialize(context)
    return context.codegen()._engine._ee
