"""Makes ``import pyverbs`` resolve to the modules of this package.

A module has one object under both names, so that a class is the same class whichever way a
program and this package have imported it.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from emulator.devices import fabric
from emulator.devices.config import FabricConfig
from kvlane.base.settings.config import load_mapping

_FOREIGN = "pyverbs"
_OWN = "emulator.pyverbs"
_RENAMED = {
    f"{_FOREIGN}.enums": f"{_OWN}.libibverbs_enums",
    f"{_FOREIGN}.cm_enums": f"{_OWN}.librdmacm_enums",
}
"""Module names of older pyverbs releases, such as Debian 12's."""


def renamed_module(name: str) -> ModuleType:
    """Serve ``from pyverbs import enums``, for which Python asks the package and no finder."""
    if (own_name := _RENAMED.get(f"{_FOREIGN}.{name}")) is None:
        raise AttributeError(f"module {_FOREIGN!r} has no attribute {name!r}")
    return importlib.import_module(own_name)


class _AliasLoader(Loader):
    """Loads a module of this package under another name."""

    def __init__(self, own_name: str) -> None:
        self._own_name = own_name
        self._own_spec: ModuleSpec | None = None

    def create_module(self, spec: ModuleSpec) -> ModuleType:  # noqa: ARG002 (the same for all)
        module = importlib.import_module(self._own_name)
        self._own_spec = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Restore the spec that the import overwrote; the module has already run."""
        module.__spec__ = self._own_spec


class _Finder(MetaPathFinder):
    """Resolves ``pyverbs`` and its submodules to this package."""

    def find_spec(
        self,
        fullname: str,
        path: Sequence[str] | None = None,  # noqa: ARG002 (the finder has its own)
        target: ModuleType | None = None,  # noqa: ARG002
    ) -> ModuleSpec | None:
        if fullname != _FOREIGN and not fullname.startswith(_FOREIGN + "."):
            return None
        own_name = _RENAMED.get(fullname, _OWN + fullname[len(_FOREIGN) :])
        spec = importlib.util.find_spec(own_name)
        if spec is None:
            raise ModuleNotFoundError(
                f"No module named {fullname!r}: the emulator's pyverbs does not have it",
                name=fullname,
            )
        is_package = spec.submodule_search_locations is not None
        return ModuleSpec(fullname, _AliasLoader(own_name), is_package=is_package)


def _take_modules() -> dict[str, ModuleType]:
    """Remove ``pyverbs`` and its submodules from ``sys.modules``, and return them."""
    names = [n for n in sys.modules if n == _FOREIGN or n.startswith(_FOREIGN + ".")]
    return {name: sys.modules.pop(name) for name in names}


@contextmanager
def import_hook() -> Iterator[None]:
    """Resolve ``import pyverbs`` to this package inside the block."""
    finder = _Finder()
    before = _take_modules()
    sys.meta_path.insert(0, finder)
    try:
        yield
    finally:
        sys.meta_path.remove(finder)
        _take_modules()
        sys.modules.update(before)


@contextmanager
def installed(config: FabricConfig) -> Iterator[list[fabric.RdmaDevice]]:
    """Install the import hook and the configured devices inside the block."""
    before = fabric.install(config)
    try:
        with import_hook():
            yield fabric.devices()
    finally:
        fabric.restore(before)


def findings() -> list[dict[str, Any]]:
    """Return ``kind``, ``count``, ``first`` and ``places`` of each kind of finding so far."""
    found: list[dict[str, Any]] = fabric.current().watch.findings.as_mapping()["findings"]
    return found


def devices(
    count: int = 1, **options: str | int
) -> AbstractContextManager[list[fabric.RdmaDevice]]:
    """Install the import hook and ``count`` emulated devices inside a ``with`` block.

    ``options`` are settings of ``FabricConfig``, such as ``mtu_bytes=1024`` or
    ``faults="drop=0.01"``. Invalid options raise ``ConfigError``.
    """
    return installed(load_mapping(FabricConfig, {"devices": count, **options}, "devices()"))
