"""The build backend: setuptools, with compiled kernels in each wheel that is not editable.

pip imports this module before anything but setuptools is installed.
"""

from __future__ import annotations

import os
import platform
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Mapping
from importlib.metadata import PathDistribution
from pathlib import Path
from typing import Any

from setuptools import build_meta

SWITCH = "KVLANE_BUILD_KERNELS"
CHOICES = ("common", "all", "none")
_FILES = ("pyproject.toml", "README.md", "LICENSE")
_FOLDERS = ("proto", "dpu_agent", "host_driver", "emulator", "kvlane_tools")
_COMPILED = Path("proto/kvlane/kernels/jit/compiled")
_COMPILE = """
import pathlib, platform, sys
from kvlane.kernels.jit import catalogue, shipping
sets = catalogue.sets() if sys.argv[2] == "all" else shipping.common_sets()
shipping.ship(pathlib.Path(sys.argv[1]), platform.machine(), list(sets))
"""

build_editable = build_meta.build_editable
build_sdist = build_meta.build_sdist
get_requires_for_build_editable = build_meta.get_requires_for_build_editable
get_requires_for_build_sdist = build_meta.get_requires_for_build_sdist
prepare_metadata_for_build_editable = build_meta.prepare_metadata_for_build_editable
prepare_metadata_for_build_wheel = build_meta.prepare_metadata_for_build_wheel


def get_requires_for_build_wheel(config_settings: Mapping[str, Any] | None = None) -> list[str]:
    """Compiling imports the kernels' modules, so it needs kvlane's own dependencies."""
    requirements = list(build_meta.get_requires_for_build_wheel(config_settings))
    if _choice() == "none":
        return requirements
    with tempfile.TemporaryDirectory() as folder:
        metadata = PathDistribution(Path(folder, prepare_metadata_for_build_wheel(folder)))
        return requirements + [each for each in metadata.requires or () if "extra ==" not in each]


def build_wheel(
    wheel_directory: str,
    config_settings: Mapping[str, Any] | None = None,
    metadata_directory: str | None = None,
) -> str:
    """Build from a copy, so that no kernels stay behind in the sources."""
    choice = _choice()
    if choice == "none":
        return str(build_meta.build_wheel(wheel_directory, config_settings, metadata_directory))
    source = Path.cwd()
    wheels = str(source / wheel_directory)
    metadata = metadata_directory and str(source / metadata_directory)
    with tempfile.TemporaryDirectory(prefix="kvlane-build-") as name:
        tree = Path(name)
        copy_sources(source, tree)
        if _compile(tree, choice):
            # Installers keep the wheels that they build, and must not give one to another Python.
            write_tags(tree, f"cp3{sys.version_info.minor}", platform.machine())
        os.chdir(tree)
        try:
            return str(build_meta.build_wheel(wheels, config_settings, metadata))
        finally:
            os.chdir(source)


def copy_sources(source: Path, tree: Path) -> None:
    """Copy the files from which a wheel is built."""
    for name in _FILES:
        shutil.copy(source / name, tree)
    for name in _FOLDERS:
        shutil.copytree(source / name, tree / name, ignore=shutil.ignore_patterns("__pycache__"))


def write_tags(tree: Path, python: str, architecture: str) -> None:
    """Set the Python and the platform that a tree's wheel names."""
    tags = f"[bdist_wheel]\npython_tag = {python}\nplat_name = linux_{architecture}\n"
    (tree / "setup.cfg").write_text(tags)


def _choice() -> str:
    choice = os.environ.get(SWITCH) or CHOICES[0]
    if choice not in CHOICES:
        raise SystemExit(f"kvlane: {SWITCH} is {choice!r}; set it to one of {', '.join(CHOICES)}")
    return choice


def _compile(tree: Path, choice: str) -> bool:
    """Add the kernels to a tree; False if that fails, which leaves them to the first start."""
    search = (str(tree), str(tree / "proto"), os.environ.get("PYTHONPATH"))
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, search))}
    unfinished = tree / "unfinished"
    try:
        command = [sys.executable, "-c", _COMPILE, str(unfinished), choice]
        subprocess.run(command, cwd=tree, env=environment, check=True)
        unfinished.rename(tree / _COMPILED)
    except (OSError, subprocess.CalledProcessError):
        sys.stderr.write("kvlane: the kernels were not compiled; the first start will do so\n")
        return False
    return True
