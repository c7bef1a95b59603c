"""rdma-core's pyverbs, built for this Python. ``make pyverbs`` runs this module.

A distribution's pyverbs fits only that distribution's Python, and PyPI has no wheel. The build is
not optimised, so it takes about a minute of processor time, and another for the vendors' modules.
It stays in .tools/.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
import tarfile
from importlib.machinery import EXTENSION_SUFFIXES

from tests.conformance import sdist
from tests.support.repository import ROOT

CYTHON = "cython==3.3.2"
_FOLDER = (ROOT / ".tools").resolve() / f"pyverbs-{sys.implementation.cache_tag}"
_SOURCES = _FOLDER / sdist.TESTS.parent
_BUILD = _SOURCES / "build"
PACKAGE = _BUILD / "python/pyverbs"
VARIABLES = {"PYTHONPATH": str(PACKAGE.parent), "LD_LIBRARY_PATH": str(_BUILD / "lib")}
"""They give a program this pyverbs, with its libibverbs and its provider for soft-RoCE."""
COMPLETE = _SOURCES / "complete"
"""This file exists once the package can be imported."""
_WITH_VENDORS = _SOURCES / "complete-with-vendors"
TESTS = _FOLDER / "alone/tests"
"""The upstream tests, away from the sources, whose folders would hide what was built."""
_LOG_LINES = 15


class PyverbsBuildError(Exception):
    """A step of the build has failed."""


def build(*, with_vendors: bool = False) -> None:
    """Build what is missing. The upstream tests import the vendors' modules too.

    Raises PyverbsBuildError, or SdistError without sources.
    """
    if not COMPLETE.exists():
        print(f"building pyverbs in {_FOLDER}", flush=True)
        _configure()
        _run("ninja", "providers/rxe/all", *_modules("pyverbs/*.pyx"))
        COMPLETE.touch()
    if with_vendors and not _WITH_VENDORS.exists():
        print(f"building the vendors' modules of pyverbs in {_FOLDER}", flush=True)
        _mend_message()
        _run("ninja", *_modules("pyverbs/providers/*/*.pyx"))
        _WITH_VENDORS.touch()


def _modules(pattern: str) -> list[str]:
    """Ninja's targets for these sources."""
    sources = (each.relative_to(_SOURCES) for each in _SOURCES.glob(pattern))
    return [f"python/{each.with_suffix(EXTENSION_SUFFIXES[0])}" for each in sources]


def _mend_message() -> None:
    """Add the parenthesis that one error message lacks, without which Cython refuses its file."""
    source = _SOURCES / "pyverbs/providers/mlx5/mlx5dv_flow.pyx"
    cast = b"<Mlx5FlowActionAttr>attr)"
    source.write_bytes(source.read_bytes().replace(b"{" + cast, b"{(" + cast))


def _configure() -> None:
    archive = sdist.obtain(sdist.cache_folder())
    shutil.rmtree(_FOLDER, ignore_errors=True)
    with tarfile.open(archive) as archived:
        archived.extractall(_FOLDER, filter="data")
    sdist.unpack_tests(archive, TESTS.parent)
    _BUILD.mkdir()
    programs = _FOLDER / "cython/bin"
    _run(sys.executable, "-m", "venv", str(programs.parent))
    _run(f"{programs}/pip", "install", "--quiet", CYTHON)
    # The interpreter must have Cython, or the binding is left out without a word.
    tools = f"-DPYTHON_EXECUTABLE={programs}/python", f"-DCYTHON_EXECUTABLE={programs}/cython"
    options = "-DIN_PLACE=1", "-DNO_MAN_PAGES=1", "-DCMAKE_BUILD_TYPE=None"
    _run("cmake", "-GNinja", *options, *tools, "..")


def _run(*command: str) -> None:
    if shutil.which(command[0]) is None:
        raise PyverbsBuildError(f"{command[0]} is missing; run scripts/install-tools pyverbs")
    done = subprocess.run(command, cwd=_BUILD, input="", capture_output=True, text=True)
    if done.returncode:
        tail = "\n".join((done.stdout + done.stderr).splitlines()[-_LOG_LINES:])
        raise PyverbsBuildError(f"{command[0]} failed:\n{tail}")


if __name__ == "__main__":
    try:
        build(with_vendors=True)
    except (PyverbsBuildError, sdist.SdistError) as error:
        sys.exit(f"pyverbs: {error}")
