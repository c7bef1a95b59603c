"""The processor for which this process emits machine code: its own, unless it builds a wheel.

The IR of a kernel is the same for x86-64 and aarch64, except where a kernel asks ``TARGET``.
"""

from __future__ import annotations

import os
import platform
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import llvmlite.binding as llvm
from numba.core.codegen import JITCPUCodegen

VARIABLE = "KVLANE_CODE_TARGET"
"""``MACHINE:PROCESSOR`` in the processes that compile for another machine."""


class CodeTarget:
    """An architecture and, for a wheel, one of its processors."""

    def __init__(self) -> None:
        self.machine = platform.machine()
        self.name = ""
        """``MACHINE:PROCESSOR`` after ``choose``."""
        self._backend: Any = None

    def choose(self, machine: str, processor: str) -> Any:
        """Emit for this processor, and return its LLVM backend.

        The first call must precede the import of all kernels, and no kernel may run after it.
        """
        llvm.initialize_all_targets()
        llvm.initialize_all_asmprinters()
        target = llvm.Target.from_triple(f"{machine}-unknown-linux-gnu")
        # numba compiles its helpers for this machine, whose backend would rewrite their IR.
        JITCPUCodegen._add_module = lambda own, module: own._engine.add_module(module.clone())
        self.machine = machine
        self.name = f"{machine}:{processor}"
        self._backend = target.create_target_machine(processor, opt=3, jit=True)
        return self._backend

    def described(self, codegen: Any) -> tuple[str, ...]:
        """Return the triple, and the processor and features that IR may rely on."""
        return (self._backend.triple, "generic", "") if self._backend else codegen.magic_tuple()

    @contextmanager
    def backend(self, library: Any) -> Iterator[Any]:
        """Yield the backend that emits a linked library; numba optimises for it meanwhile."""
        own = library.codegen._tm
        if self._backend:
            library._final_module.triple = self._backend.triple
            library._final_module.data_layout = str(self._backend.target_data)
            library.codegen._tm = self._backend
        try:
            yield library.codegen._tm
        finally:
            library.codegen._tm = own


TARGET = CodeTarget()
if os.environ.get(VARIABLE):
    TARGET.choose(*os.environ[VARIABLE].split(":"))
