"""Makes ``import pyverbs`` resolve to the modules of this package.

A module has one object under both names, so that a class is the same class whichever way a
program and this package have imported it.
"""

from __future__ import annotations

import atexit
import importlib
import importlib.util
import logging
import os
import shutil
import sys
import tempfile
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import asdict
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any

from emulator.devices import fabric
from emulator.devices.config import FabricConfig
from emulator.devices.verdict import print_findings
from emulator.findings.ledger import Findings
from kvlane.base.settings.config import load_mapping

_FOREIGN = "pyverbs"
_OWN = "emulator.pyverbs"
_RENAMED = {
    f"{_FOREIGN}.enums": f"{_OWN}.libibverbs_enums",
    f"{_FOREIGN}.cm_enums": f"{_OWN}.librdmacm_enums",
}
"""Module names of older pyverbs releases, such as Debian 12's."""
_folders: list[str] = []
_judged = deque[Findings](maxlen=64)
"""The latest ledgers whose findings fail a test. A block may end before its test does."""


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
def _offered_to_children(config: FabricConfig) -> Iterator[None]:
    """Put a module ``pyverbs`` on the path of new interpreters, which calls ``join``.

    ``multiprocessing`` passes ``sys.path`` on, and others take the variable.
    """
    log_level = logging.getLogger("emulator").getEffectiveLevel()
    arguments = asdict(config), fabric.current().watch.findings.journal, log_level
    folder, pid, before = tempfile.mkdtemp(prefix="kvlane-"), os.getpid(), os.getenv("PYTHONPATH")
    Path(folder, f"{_FOREIGN}.py").write_text(f"from {__name__} import join\njoin{arguments!a}\n")
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (folder, before)))
    sys.path.insert(0, folder)
    _folders.append(folder)
    try:
        yield
    finally:
        sys.path[:] = [each for each in sys.path if each != folder]
        os.environ["PYTHONPATH"] = before or ""
        if before is None:
            del os.environ["PYTHONPATH"]
        if os.getpid() == pid:
            _folders.remove(folder)
            shutil.rmtree(folder, ignore_errors=True)


def remove_folders() -> None:
    """Remove the temporary files of the open blocks, before an end that leaves no block."""
    for folder in _folders:
        shutil.rmtree(folder, ignore_errors=True)


def join(settings: dict[str, Any], journal: str, log_level: int) -> None:
    """Give this process devices like those of its parent, at its first import of ``pyverbs``."""
    fabric.install(FabricConfig(**settings), journal)
    _judged.append(fabric.current().watch.findings)
    print_findings(log_level)
    atexit.register(fabric.finish_sends)
    sys.meta_path.insert(0, _Finder())
    sys.modules[_FOREIGN] = importlib.import_module(_OWN)


@contextmanager
def installed(
    config: FabricConfig, *, fails_tests: bool = False
) -> Iterator[list[fabric.RdmaDevice]]:
    """Install the import hook and the configured devices inside the block."""
    before = fabric.install(config)
    if fails_tests:
        _judged.append(fabric.current().watch.findings)
    try:
        with import_hook(), _offered_to_children(config):
            yield fabric.devices()
        if fails_tests:
            fabric.finish_sends()
    finally:
        fabric.restore(before)


def findings() -> list[dict[str, Any]]:
    """Return ``kind``, ``count``, ``first`` and ``places`` of each kind of finding so far.

    Those that a test has fetched do not fail it.
    """
    ledger = fabric.current().watch.findings
    ledger.take_unseen()
    found: list[dict[str, Any]] = ledger.as_mapping()["findings"]
    return found


def take_unseen_findings() -> list[str]:
    """Return the texts of the new findings that fail a test."""
    if any(port.device.watch.findings in _judged for port in fabric.open_ports()):
        fabric.finish_sends()
    return [text for ledger in _judged for text in ledger.take_unseen()]


def devices(
    count: int = 1, **options: str | int
) -> AbstractContextManager[list[fabric.RdmaDevice]]:
    """Install the import hook and ``count`` emulated devices inside a ``with`` block.

    ``options`` are settings of ``FabricConfig``, such as ``mtu_bytes=1024`` or
    ``faults="drop=0.01"``. Invalid options raise ``ConfigError``.
    """
    config = load_mapping(FabricConfig, {"devices": count, **options}, "devices()")
    return installed(config, fails_tests=config.sanitize)
