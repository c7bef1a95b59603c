"""Translate each kernel to LLVM IR once, and link it with the kernels that it calls.

numba by itself optimises and emits every function together with all its callees, so deep calls are
compiled many times. Here only entries and shared kernels are emitted, and a shared kernel is called
by its symbol. Other users of numba in the process notice nothing: these classes serve kvlane's
kernels alone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import llvmlite.binding as llvm
from numba import types
from numba.core import codegen, compiler, errors, funcdesc, registry, sigutils, typing
from numba.core.environment import Environment, lookup_environment
from numba.core.runtime import rtsys

from kvlane.kernels.jit import folder
from kvlane.kernels.jit.fingerprint import has_changed
from kvlane.kernels.jit.machine_code import MachineCode
from kvlane.kernels.jit.passes import passes_for
from kvlane.kernels.jit.references import as_passed
from kvlane.kernels.jit.target import TARGET

_OPTIONS = {
    "nopython": True,
    "error_model": "numpy",
    "no_cpython_wrapper": True,
    "no_cfunc_wrapper": True,
}
_ENVIRONMENT_PREFIX = "_ZN08NumbaEnv"
_COUNTING_FUNCTIONS = ("NRT_incref", "NRT_decref")
"""numba prunes calls to these by name, so LLVM must not change their form."""
_UNRESOLVED_PREFIX = codegen.RuntimeLinker.PREFIX
_libraries: dict[str, Any] = {}
"""The library of each translated function, by its symbol."""


class _Unlinked(codegen.JITCodeLibrary):
    """The IR of one function, with the list of the libraries that it calls."""

    is_private = False
    """True when the IR is valid only in this process."""

    def finalize(self) -> None:
        self._finalized = True

    def _optimize_functions(self, module: Any) -> None:
        """Simplify the function once, not in each entry. numba would visit declarations too."""
        module.data_layout = self._codegen._data_layout
        super()._optimize_functions(_Definitions(module))

    def _optimize_final_module(self) -> None:
        """Run numba's full pipeline. Its cheap one before would repeat ``_optimize_functions``."""
        manager, builder = self._codegen._module_pass_manager()
        manager.run(self._final_module, builder)

    def _get_module_for_linking(self) -> Any:
        """The function with all its callees, for a caller that numba compiles by itself."""
        module = _Unlinked(self.codegen, self.name)._final_module
        _link(module, [self], with_shared=True)
        for function in module.functions:
            if not function.is_declaration and function.linkage == llvm.Linkage.external:
                function.linkage = "linkonce_odr"
        return module


class _Declared(_Unlinked):
    """The library of a shared kernel. It has no IR, and its name is the kernel's symbol."""

    translate: Callable[[], Any]

    def defined(self) -> _Unlinked:
        """A library with the kernel's IR. numba's own cache could not load its object file."""
        result = self.translate()
        library = _Unlinked(self.codegen, self.name)
        library._final_module = result.library._final_module.clone()
        library._final_module.get_function(result.fndesc.mangled_name).name = self.name
        library._linking_libraries = result.library._linking_libraries
        return library


class _Definitions:
    """A view of an LLVM module that hides the functions which it only declares."""

    def __init__(self, module: Any) -> None:
        self._module = module
        self.functions = [each for each in module.functions if not each.is_declaration]

    def __getattr__(self, name: str) -> Any:
        return getattr(self._module, name)


class _ToIr(compiler.Compiler):
    """numba's pipeline, ended before LLVM links anything."""

    def define_pipelines(self) -> list[Any]:
        return [passes_for(self.state)]

    def compile_extra(self, function: Callable[..., Any]) -> Any:
        self.state.flags.no_compile = True
        name = f"{function.__module__}.{function.__qualname__}"
        self.state.library = _Unlinked(self.state.targetctx.codegen(), name)
        self.state.library.is_private = has_changed(function)
        return super().compile_extra(function)


class Linkable(registry.CPUDispatcher):
    """A kernel as its callers see it: IR for each list of argument types."""

    def __init__(self, function: Callable[..., Any]) -> None:
        super().__init__(function, {}, dict(_OPTIONS), pipeline_class=_ToIr)

    def get_call_template(self, args: Any, kws: Any) -> Any:
        """Translate a function once for all constant arguments; LLVM folds them when it inlines."""
        try:
            general = [as_passed(types.unliteral(each)) for each in args]
            return super().get_call_template(general, kws)
        except (errors.TypingError, errors.ForceLiteralArg):
            return super().get_call_template([as_passed(each) for each in args], kws)

    def add_overload(self, result: Any) -> None:
        """Make a translated function known to callers; its descriptor stands for the code."""
        folder.note_movement()
        _libraries[result.fndesc.mangled_name] = result.library
        self.targetctx.insert_user_function(result.fndesc, result.fndesc, [result.library])
        self.overloads[tuple(result.signature.args)] = result._replace(entry_point=result.fndesc)

    def translate(self, arguments: tuple[Any, ...], returns: Any = None) -> Any:
        """numba's result for one list of argument types."""
        passed = tuple(map(as_passed, arguments))
        self.compile(passed if returns is None else returns(*passed))
        return self.overloads[passed]

    def machine_code(
        self, symbol: str, arguments: tuple[Any, ...], returns: Any, *, by_address: bool
    ) -> MachineCode:
        """Compile an entry. ``symbol`` becomes its only public name."""
        result = self.translate(arguments, returns)
        library = _Unlinked(self.targetctx.codegen(), symbol)
        return _emit(library, result, _add_wrapper(library, result, by_address=by_address))

    def shared_code(self, symbol: str, arguments: tuple[Any, ...]) -> MachineCode:
        """Compile the kernel for other kernels, which call it by ``symbol``."""
        result = self.translate(arguments)
        library = _Unlinked(self.targetctx.codegen(), symbol)
        return _emit(library, result, result.fndesc.mangled_name)


class _Declaration(funcdesc.PythonFunctionDescriptor):
    """A shared kernel's descriptor. numba could not derive a wrapper's name from its symbol."""

    llvm_cpython_wrapper_name = "wrapper"


class Shared(Linkable):
    """A shared kernel as its callers see it: a symbol for each list of argument types."""

    def __init__(self, body: Linkable, code_for: Callable[[tuple[Any, ...]], MachineCode]) -> None:
        super().__init__(body.py_func)
        self._body = body
        self._code_for = code_for

    def compile(self, signature: Any) -> Any:
        """Declare the kernel. If its object file is cached, nothing below it is translated."""
        arguments = tuple(sigutils.normalize_signature(signature)[0])
        if arguments not in self.overloads:
            self.add_overload(self._declare(self._code_for(arguments), arguments))
        return self.overloads[arguments].entry_point

    def _declare(self, code: MachineCode, arguments: tuple[Any, ...]) -> Any:
        library = _Declared(self.targetctx.codegen(), code.symbol)
        library.is_private = code.holds_addresses
        library.translate = lambda: self._body.translate(arguments)
        descriptor = _Declaration(
            native=True,
            modname=self.py_func.__module__,
            qualname=self.py_func.__qualname__,
            unique_name=code.symbol,
            doc="",
            typemap=None,
            restype=code.returns,
            calltypes=None,
            args=self.py_func.__code__.co_varnames[: len(arguments)],
            kws=(),
            mangler=lambda *_, **__: code.symbol,
            argtypes=arguments,
            env_name=_ENVIRONMENT_PREFIX + code.symbol,
            global_dict=self.py_func.__globals__,
        )
        # A wrapper needs the context of a translation, and this process may have made none.
        self.targetctx.refresh()
        library.add_linking_library(rtsys.library)
        return compiler.compile_result(
            target_context=self.targetctx.subtarget(enable_nrt=True),
            signature=typing.signature(code.returns, *arguments),
            library=library,
            fndesc=descriptor,
            environment=Environment.from_fndesc(descriptor),
        )


def _emit(library: _Unlinked, result: Any, function: str) -> MachineCode:
    """Link a translated kernel into ``library``, and export ``function`` by the library's name."""
    symbol = library.name
    linked = _link(library._final_module, [result.library, *library._linking_libraries])
    library._final_module.get_function(function).name = symbol
    environments = _hide_all_but(symbol, library._final_module)
    library._finalize_dynamic_globals()  # first, because the optimiser folds them away
    with TARGET.backend(library) as backend:
        library._optimize_final_module()
    module = library._final_module
    module.verify()
    used = [each for each in module.global_variables if each.name in environments]
    for variable in used:
        variable.linkage = "external"
    shared = frozenset(each.name for each in linked if isinstance(each, _Declared))
    imports = _undefined_symbols(module) - shared
    return MachineCode(
        symbol,
        backend.emit_object(module),
        {each.name: list(environments[each.name].consts) for each in used},
        result.signature.return_type,
        frozenset(each.name for each in linked) - shared,
        holds_addresses=bool(library._dynamic_globals) or any(each.is_private for each in linked),
        callees=shared,
        imports=imports,
    )


def _undefined_symbols(module: Any) -> frozenset[str]:
    values = (*module.functions, *module.global_variables)
    names = (each.name for each in values if each.is_declaration)
    return frozenset(name for name in names if not name.startswith("llvm."))


def _add_wrapper(library: _Unlinked, result: Any, *, by_address: bool) -> str:
    """Add the function through which C or Python calls a kernel, and return its name."""
    context = result.target_context
    parts = (library, result.fndesc, result.environment, result.call_helper)
    with context.push_code_library(library):
        if by_address:
            context.create_cfunc_wrapper(*parts)
            return str(result.fndesc.llvm_cfunc_wrapper_name)
        context.create_cpython_wrapper(*parts, release_gil=True)
        return str(result.fndesc.llvm_cpython_wrapper_name)


def _link(module: Any, libraries: Iterable[Any], *, with_shared: bool = False) -> list[_Unlinked]:
    """Link each library that is reached into ``module``, once; return those of kernels."""
    reached = dict.fromkeys(libraries)
    pending = list(reached)
    numbas = []
    while pending:
        library = pending.pop()
        if not isinstance(library, _Unlinked):
            numbas.append(library)
            continue
        if with_shared and isinstance(library, _Declared):
            library = library.defined()
        module.link_in(library._final_module, preserve=True)
        cycles = _recursive_callees(library._final_module)
        for callee in (*library._linking_libraries, *(_libraries[name] for name in cycles)):
            if callee not in reached:
                reached[callee] = None
                pending.append(callee)
    for name in _recursive_callees(module):
        pointer = f'@"{_UNRESOLVED_PREFIX}{name}" = linkonce_odr constant void()* @"{name}"'
        module.link_in(llvm.parse_assembly(f'declare void @"{name}"()\n{pointer}'))
    # Last, because the linker takes from these only what is already asked for.
    for library in numbas:
        module.link_in(library._get_module_for_linking(), preserve=True)
    return [each for each in reached if isinstance(each, _Unlinked)]


def _recursive_callees(module: Any) -> list[str]:
    """The functions of a mutual recursion, which numba calls through undefined variables."""
    names = (each.name for each in module.global_variables if each.is_declaration)
    return [n.removeprefix(_UNRESOLVED_PREFIX) for n in names if n.startswith(_UNRESOLVED_PREFIX)]


def _hide_all_but(symbol: str, module: Any) -> dict[str, Any]:
    """Make all definitions private, and return numba's environments by their new names.

    numba's names count functions within a process, so entries from two processes could clash.
    """
    for function in module.functions:
        if not function.is_declaration and function.name not in (symbol, *_COUNTING_FUNCTIONS):
            function.linkage = "internal"
    environments: dict[str, Any] = {}
    for variable in module.global_variables:
        is_environment = variable.name.startswith(_ENVIRONMENT_PREFIX)
        if is_environment and (environment := lookup_environment(variable.name)) is not None:
            variable.name = f"{symbol}.environment{len(environments)}"
            # LLVM drops such a variable when it is unused, and assumes nothing about its value.
            variable.linkage = "linkonce_any"
            environments[variable.name] = environment
        elif not variable.is_declaration and not variable.name.startswith("llvm."):
            variable.linkage = "internal"
    return environments
