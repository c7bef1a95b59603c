"""numba's passes for kvlane's own kernels, without those for constructs that they do not use."""

from __future__ import annotations

from types import CodeType
from typing import Any

from numba.core import compiler, compiler_machinery

from kvlane.kernels.jit.origin import is_ours

_UNUSED = {
    "WithLifting",
    "InlineClosureLikes",
    "MakeFunctionToJitFunction",
    "InlineInlinables",
    "LiteralUnroll",
    "LiteralPropagationSubPipelinePass",
    "NopythonRewrites",
    "DumpParforDiagnostics",
}
_NAMES_THAT_NEED_THEM = {"hasattr", "isinstance", "literal_unroll", "objmode"}


class _Passes(compiler_machinery.PassManager):
    def _runPass(self, _index: int, step: Any, state: Any) -> None:  # noqa: N802
        """Run a pass without the event for it, whose text spells each argument's type."""
        step.analysis = self._analysis
        step.run_initialization(state)
        step.run_pass(state)
        step.run_finalizer(state)


_passes = _Passes("nopython")


def passes_for(state: Any) -> Any:
    """The passes for the function that numba is compiling."""
    if not _is_plain(state.func_id.func):
        return compiler.DefaultPassBuilder.define_nopython_pipeline(state)
    if not _passes.finalized:
        usual = compiler.DefaultPassBuilder.define_nopython_pipeline(state).passes
        _passes.passes = [(step, title) for step, title in usual if step.__name__ not in _UNUSED]
        _passes.finalize()
    return _passes


def _is_plain(function: Any) -> bool:
    code = function.__code__
    if any(isinstance(each, CodeType) for each in code.co_consts):
        return False
    return is_ours(function) and _NAMES_THAT_NEED_THEM.isdisjoint(code.co_names)
