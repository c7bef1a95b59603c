"""A pytest plugin that compiles before the first test, and fails a test that compiles.

Each worker and its children get a cache folder with only the listed entries. An unlisted entry
therefore compiles in every run, whatever the user's cache holds, and leaves its claim there.
"""

from __future__ import annotations

import fnmatch
import functools
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

LAZY_VARIABLE = "KVLANE_LAZY_KERNELS"
_PATHS = pytest.StashKey[list[str]]()
_OWN_INSTALLATIONS = ("arm64", "deployment", "engines", "warm")
"""These folders' tests have other interpreters or cache folders."""


def is_wanted(config: pytest.Config) -> bool:
    """False for a run that compiles nothing, or each kernel at its first call."""
    if "1" in (os.environ.get(LAZY_VARIABLE), os.environ.get("NUMBA_DISABLE_JIT")):
        return False
    folders = [config.rootpath / "tests" / name for name in _OWN_INSTALLATIONS]
    paths = [Path(argument).absolute() for argument in config.args]
    is_apart = any(path.is_relative_to(folder) for path in paths for folder in folders)
    return not (is_apart or config.option.collectonly or config.option.help)


def _compile() -> list[str]:
    """Compile kernels and C libraries, and return their paths in the user's cache."""
    from emulator.ibverbs import libraries
    from kvlane.errors import ConfigError
    from kvlane.kernels.jit import CACHE_DIR
    from tests.warm.suite_entries import compile_all

    try:
        paths = compile_all()
    except (AttributeError, ImportError, TypeError, ValueError) as error:
        raise pytest.UsageError(
            f"a listed entry does not compile ({error}); mend its kernel, or run make entries"
        ) from error
    paths += CACHE_DIR.glob("*.set")
    with suppress(ConfigError):  # the tests that need the libraries report what is lacking
        paths.append(libraries.paths()[0].parent)
    return [str(path) for path in paths if path.parent == CACHE_DIR]


def pytest_configure(config: pytest.Config) -> None:
    """The first process compiles, and tells the workers of a parallel run."""
    is_worker = hasattr(config, "workerinput")
    config.stash[_PATHS] = config.workerinput["compiled"] if is_worker else _compile()


@pytest.hookimpl(optionalhook=True)
def pytest_configure_node(node: Any) -> None:
    node.workerinput["compiled"] = node.config.stash[_PATHS]


@pytest.fixture(scope="session", autouse=True)
def listed_cache(
    pytestconfig: pytest.Config, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Path]:
    """The cache folder of this process and its children."""
    from kvlane.kernels.jit import folder
    from tests.warm.suite_entries import all_rows, entry_of

    # The fingerprints are taken before a test patches a constant that kernels read too.
    assert all(entry_of(row).key for row in all_rows())
    root = tmp_path_factory.mktemp("cache")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("KVLANE_CACHE_DIR", str(root))
        patch.setenv(LAZY_VARIABLE, "1")  # a pytest that a test starts uses this folder too
        patch.setattr(folder, "_folders", folder._Folders())
        for path in map(Path, pytestconfig.stash[_PATHS]):
            copy = shutil.copytree if path.is_dir() else shutil.copy
            copy(path, folder.wanted() / path.name)
        yield folder.wanted()


@functools.lru_cache(maxsize=1)
def _claims(cache: Path, _changed_ns: int) -> list[str]:
    return fnmatch.filter(os.listdir(cache), "*.*-*.lock")  # module.kernel-digest.lock


@pytest.fixture(autouse=True)
def nothing_compiles(listed_cache: Path, request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail a test that has compiled, in any of its processes or fixtures."""
    yield
    claims = _claims(listed_cache, listed_cache.stat().st_mtime_ns)
    for name in claims:
        (listed_cache / name).unlink()
    if claims:
        _claims.cache_clear()
        kernels = ", ".join(sorted(name.rpartition("-")[0] for name in claims))
        test = request.node.nodeid.partition("[")[0]
        pytest.fail(f"the test has compiled {kernels}; run make entries TESTS={test}", False)
