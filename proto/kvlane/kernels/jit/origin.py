"""Everything that machine code depends on: sources, releases and the processor.

The cache folder depends on the compiler alone, and each file in it on its kernel's fingerprint.
Shipped code depends on one digest of all kernel modules and everything that they import.
"""

from __future__ import annotations

import ctypes
import functools
import hashlib
import platform
import re
import sysconfig
from collections.abc import Container, Iterator
from importlib.util import find_spec
from pathlib import Path

import llvmlite
import llvmlite.binding as llvm
import numba
import numpy as np

_PACKAGES = ("kvlane", "dpu_agent", "host_driver", "emulator", "kvlane_tools")
_COMPILER_MODULES = (
    *("checks", "dispatch", "fingerprint", "linking", "machine_code"),
    *("memoization", "passes", "references", "target"),
)
_NUMBA_SETTINGS = ("OPT", "BOUNDSCHECK", "DEBUGINFO_DEFAULT", "LOOP_VECTORIZE", "SLP_VECTORIZE")
_AT_HWCAP = 16
_ARM_FEATURES = {
    "aes": 3,
    "sha2": 6,
    "crc": 7,
    "lse": 8,
    "fullfp16": 10,
    "rdm": 12,
    "rcpc": 15,
    "dotprod": 20,
    "sve": 22,
}
"""Linux's HWCAP bits. LLVM reads /proc/cpuinfo, and knows only some of them."""
_IMPORT = re.compile(
    r"^(?:import ([\w.]+)|from ([\w.]+) import (?:\(([^)]*)\)|(.*)))", re.MULTILINE
)
_NAME = re.compile(r"(\w+)(?: as \w+)?")


@functools.cache
def origin() -> dict[str, str]:
    """The releases, settings and sources from which this process makes machine code, by name."""
    return _tools() | {"sources": _sources_digest()}


@functools.cache
def compiler_digest() -> str:
    """A digest of everything beside a kernel's fingerprint that decides its machine code."""
    files = (Path(__file__).with_name(f"{name}.py") for name in _COMPILER_MODULES)
    return digest_of(_tools(), processor(), [path.read_bytes() for path in files])


def _tools() -> dict[str, str]:
    return {
        "architecture": platform.machine(),
        "Python": sysconfig.get_config_var("SOABI"),
        "numba": numba.__version__,
        "llvmlite": llvmlite.__version__,
        # Kernels reach arrays through numba's helpers; only numpy's type rules are compiled in.
        "numpy": np.__version__.partition(".")[0],
        "numba settings": ",".join(
            f"{name}={int(getattr(numba.config, name) or 0)}" for name in _NUMBA_SETTINGS
        ),
    }


def processor() -> tuple[str, str]:
    """Name and features of the processor that numba compiles for."""
    name, features = numba.config.CPU_NAME, numba.config.CPU_FEATURES
    return (
        host_name() if name is None else name,
        ",".join(sorted(host_features())) if features is None else features,
    )


def host_name() -> str:
    """LLVM's name of this machine's processor."""
    return str(llvm.get_host_cpu_name())


def host_features() -> set[str]:
    """The features of this machine's processor, by LLVM's names."""
    if platform.machine() == "aarch64":
        present = ctypes.CDLL(None).getauxval(_AT_HWCAP)
        return {name for name, bit in _ARM_FEATURES.items() if present >> bit & 1}
    try:
        return {name for name, present in llvm.get_host_cpu_features().items() if present}
    except RuntimeError:
        return set()


def is_ours(function: object) -> bool:
    """True for a function of kvlane's own packages."""
    return is_our_module(str(function.__module__))


def is_our_module(name: str) -> bool:
    """True for a module of kvlane's own packages."""
    return name.partition(".")[0] in _PACKAGES


def digest_of(*parts: object) -> str:
    """Sixteen hexadecimal digits that stand for texts, bytes and their containers."""
    return hashlib.sha256(repr(parts).encode()).hexdigest()[:16]


def _sources_digest() -> str:
    files = _module_files()
    pending = [name for name in files if name.endswith("kernels")]
    pending += ["kvlane.kernels.jit", "kvlane.kernels.native.rawmem"]
    digests: dict[str, str] = {}
    while pending:
        name = pending.pop()
        if name in files and name not in digests:
            source = files[name].read_bytes()
            digests[name] = hashlib.sha256(source).hexdigest()
            pending += _imported_modules(source.decode(errors="replace"), files)
    return digest_of(sorted(digests.items()))


def _package_roots() -> list[Path]:
    """The folders of our packages that are installed, wherever they are."""
    roots: list[Path] = []
    site = Path(__file__).parents[3]
    site = site.parent if site.name == "proto" else site
    for package in _PACKAGES:
        if (site / package / "__init__.py").is_file():  # an import might find a user's namesake
            roots.append(site / package)
        elif (spec := find_spec(package)) is not None and spec.submodule_search_locations:
            roots += (Path(location) for location in spec.submodule_search_locations)
    return roots


def _module_files() -> dict[str, Path]:
    """The source files of our modules and packages by their names; nothing is imported."""
    files: dict[str, Path] = {}
    for root in _package_roots():
        skipped = len(root.parent.parts)
        for path in root.rglob("*.py"):
            package = ".".join(path.parts[skipped:-1])
            files[package if path.stem == "__init__" else f"{package}.{path.stem}"] = path
    return files


def _imported_modules(source: str, known: Container[str]) -> Iterator[str]:
    """The modules whose names a source uses. ``from package import module`` names the module
    alone, since nothing of the package itself can be compiled in."""
    for imported, origin, several, one in _IMPORT.findall(source):
        if imported:
            yield imported
        for name in _NAME.findall(several or one):
            module = f"{origin}.{name}"
            yield module if module in known else origin
