"""A kernel as Python sees it: each call finds its entry loaded, in a file, or compiles it."""

from __future__ import annotations

import functools
import hashlib
import logging
import os
import re
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

from numba import _dynfunc, types
from numba.core import registry, sigutils, typing
from numba.core.compiler_lock import global_compiler_lock
from numba.core.environment import Environment

from kvlane.kernels.jit import folder, shipped
from kvlane.kernels.jit.fingerprint import described, fingerprint
from kvlane.kernels.jit.linking import Linkable, Shared
from kvlane.kernels.jit.machine_code import SUFFIX as SUFFIX
from kvlane.kernels.jit.machine_code import MachineCode, read
from kvlane.kernels.jit.origin import compiler_digest, digest_of, is_ours
from kvlane.kernels.jit.target import TARGET

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class Entry:
    """A kernel with one list of argument types, called from Python, by address or by symbol."""

    kernel: Kernel
    arguments: tuple[Any, ...]
    returns: Any = None
    """The type to which the result is converted; None leaves it as it is."""
    by_address: bool = False
    by_symbol: bool = False
    """True for the code of a shared kernel, which other kernels call."""

    @functools.cached_property
    def key(self) -> str:
        """The entry's symbol, and its name in the cache folder. It changes with the code."""
        function = self.kernel.py_func
        # Other packages may extend numba beside their kernels, where no fingerprint looks.
        source = "" if is_ours(function) else self.kernel.source
        return self._named(fingerprint(function), source, compiler_digest(), TARGET.name)

    @functools.cached_property
    def shipped_key(self) -> str:
        """The entry's name in a wheel's index. It depends on no release of numba or Python."""
        function = self.kernel.py_func
        enclosed = [described(cell.cell_contents) for cell in function.__closure__ or ()]
        return self._named(self.kernel.source, function.__code__.co_firstlineno, enclosed)

    def _named(self, *facts: object) -> str:
        function = self.kernel.py_func
        name = re.sub(r"[^\w.]", "", f"{function.__module__}.{function.__name__}", flags=re.ASCII)
        form = described((self.arguments, self.returns, self.by_address, self.by_symbol))
        return f"{name[-150:]}-{digest_of(form, *facts)}"

    def machine_code(self) -> MachineCode:
        """Read the entry's file, or compile it. Processes that want it at once compile it once."""
        if (code := self.stored_code()) is not None:
            return code
        with global_compiler_lock, folder.claim(self.key):
            return self.stored_code() or self._compile()

    def stored_code(self) -> MachineCode | None:
        """The entry's code if it is shipped or cached."""
        code = shipped.code_of(self.shipped_key) if shipped.folder() else None
        code = code or read(self.key, folder.files_of)
        if code is not None:
            self.kernel.stats.cache_hits[self.arguments] += 1
        return code

    def _compile(self) -> MachineCode:
        _log.debug("compiling %s", self.key)
        self.kernel.stats.cache_misses[self.arguments] += 1
        if self.by_symbol:
            code = self.kernel.linkable.shared_code(self.key, self.arguments)
        else:
            wrapped = self.kernel.callee if self.returns is None else self.kernel.linkable
            code = wrapped.machine_code(
                self.key, self.arguments, self.returns, by_address=self.by_address
            )
        if self.kernel.source and not code.holds_addresses:
            folder.save(self.key + SUFFIX, code.to_bytes())
        return code

    def load(self) -> tuple[int, Any]:
        """The entry's address in this process, and the type of its result."""
        with global_compiler_lock:
            code = self.machine_code()
            returns = types.pyobject if code.returns is None else code.returns
            return code.load(self.kernel.py_func.__globals__), returns


class _Loaded(NamedTuple):
    """The fields that numba's dispatcher reads of a compiled function."""

    signature: Any
    entry_point: Any
    objectmode: bool = False


class Kernel(registry.CPUDispatcher):
    """numba's dispatcher, which chooses an entry by the arguments' types in C."""

    def __init__(self, function: Callable[..., Any], *_as_unpickled: Any) -> None:
        super().__init__(function, {}, {"nopython": True, "nogil": True, "error_model": "numpy"})
        # Now, because the file may be edited before the first call. Without one nothing is kept.
        self.source = _file_digest(function.__code__.co_filename)

    @functools.cached_property
    def linkable(self) -> Linkable:
        """The kernel's IR."""
        return Linkable(self.py_func)

    @functools.cached_property
    def callee(self) -> Linkable:
        """The form that other kernels call."""
        return self.linkable

    @property
    def _numba_type_(self) -> Any:
        return self.callee._numba_type_

    def inspect_llvm(self, signature: Any = None) -> Any:
        """The kernel's IR before it is linked, for one list of argument types or for all."""
        for arguments in self.overloads:
            self.linkable.translate(arguments)
        return self.linkable.inspect_llvm(signature)

    def compile(self, signature: Any) -> Any:
        """Make the entry for these argument types callable, and return it."""
        arguments, returns = sigutils.normalize_signature(signature)
        arguments = tuple(arguments)
        with global_compiler_lock:
            if arguments not in self.overloads:
                address, returns = Entry(self, arguments, returns).load()
                function = _dynfunc.make_function(
                    sys.modules[__name__], self.__name__, "", address, Environment({}), None
                )
                self.add_overload(_Loaded(typing.signature(returns, *arguments), function))
            return self.overloads[arguments].entry_point


class SharedKernel(Kernel):
    """A kernel with an object file of its own, which all its callers use."""

    @functools.cached_property
    def callee(self) -> Linkable:
        """The form that other kernels call."""
        return Shared(self.linkable, self._shared_code)

    def _shared_code(self, arguments: tuple[Any, ...]) -> MachineCode:
        code = Entry(self, arguments, by_symbol=True).machine_code()
        code.share()
        return code


def _file_digest(name: str) -> str:
    """A file's digest; empty for source that has no file."""
    try:
        status = os.stat(name)
        return _content_digest(name, (status.st_mtime_ns, status.st_size))
    except OSError:
        return ""


@functools.cache
def _content_digest(name: str, _version: object) -> str:
    return hashlib.sha256(Path(name).read_bytes()).hexdigest()
