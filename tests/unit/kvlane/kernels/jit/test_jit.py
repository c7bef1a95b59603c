"""Compiled kernels are kept where the user says, and never outlive their sources."""

from __future__ import annotations

import os
import shutil
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.support.repository import PACKAGES, run_python

pytestmark = pytest.mark.slow

WHERE = "from kvlane.kernels import jit; print(jit.CACHE_DIR)"
SOURCES = "from kvlane.kernels.jit.origin import origin; print(origin()['sources'])"

KERNEL = """
from kvlane.kernels import jit

@jit.kernel
def half(x):
    return x / 2

value = half(3)
hits = sum(half.stats.cache_hits.values()) if jit.JIT_ENABLED else 0
print(value, hits)
"""


def run(program: list[str], cwd: Path, env: Mapping[str, str], *search: Path) -> str:
    """Return a new process's output; it compiles unless ``env`` says otherwise."""
    environment = {"NUMBA_DISABLE_JIT": "0", **env}
    if search:
        done = run_python(program, cwd=cwd, search=search, env=environment)
    else:
        done = run_python(program, cwd=cwd, env=environment)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def cache_dir(tmp_path: Path, env: Mapping[str, str], *search: Path) -> Path:
    return Path(run(["-c", WHERE], tmp_path, env, *search))


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A copy of kvlane beside a package that has a kernel."""
    shutil.copytree(
        PACKAGES["kvlane"],
        tmp_path / "tree" / "kvlane",
        ignore=shutil.ignore_patterns("__pycache__"),
    )
    emulator = tmp_path / "tree" / "emulator" / "wire"
    emulator.mkdir(parents=True)
    (emulator.parent / "__init__.py").touch()
    (emulator / "__init__.py").touch()
    (emulator / "_crc_kernels.py").write_text("FIRST = 1\n")
    (emulator / "header.py").write_text("FIRST = 1\n")
    return tmp_path / "tree"


def test_the_cache_folder_changes_with_the_compiler_alone(tmp_path: Path, checkout: Path) -> None:
    env = {"KVLANE_CACHE_DIR": str(tmp_path / "cache")}
    first = cache_dir(tmp_path, env, checkout)
    for name in (
        "emulator/wire/_crc_kernels.py",
        "kvlane/errors.py",
        "kvlane/kernels/jit/linking.py",
    ):
        with (checkout / name).open("a") as source:
            source.write("# edited\n")
        assert (cache_dir(tmp_path, env, checkout) != first) == name.startswith(
            "kvlane/kernels/jit"
        )


@pytest.mark.parametrize(
    ("imports", "changes"),
    [
        ("from emulator.wire import header", {"emulator/wire/header.py"}),
        ("from emulator.wire import header as h", {"emulator/wire/header.py"}),
        ("from emulator.wire.header import FIRST", {"emulator/wire/header.py"}),
        ("from emulator.wire import FIRST", {"emulator/wire/__init__.py"}),
        ("import emulator.wire", {"emulator/wire/__init__.py"}),
        (
            "from emulator.wire import (\n    FIRST,\n    header,\n)",
            {"emulator/wire/__init__.py", "emulator/wire/header.py"},
        ),
        ("FIRST = 1", set()),
    ],
)
def test_what_a_kernel_source_imports_counts_too(
    tmp_path: Path, checkout: Path, imports: str, changes: set[str]
) -> None:
    env = {"KVLANE_CACHE_DIR": str(tmp_path / "cache")}
    (checkout / "emulator/wire/_crc_kernels.py").write_text(f"{imports}\n")
    before = run(["-c", SOURCES], tmp_path, env, checkout)
    seen = set()
    for name in ("emulator/__init__.py", "emulator/wire/__init__.py", "emulator/wire/header.py"):
        with (checkout / name).open("a") as source:
            source.write("# edited\n")
        after = run(["-c", SOURCES], tmp_path, env, checkout)
        if after != before:
            seen.add(name)
        before = after
    assert seen == changes


def test_named_cache_folder_is_used_before_the_others(tmp_path: Path) -> None:
    named = tmp_path / "not" / "yet" / "there"
    env = {"KVLANE_CACHE_DIR": str(named), "XDG_CACHE_HOME": str(tmp_path / "xdg")}
    path = cache_dir(tmp_path, env)
    assert path.parent == named
    assert path.is_dir()
    assert not (tmp_path / "xdg").exists()


def test_user_cache_folder_is_used_where_none_is_named(tmp_path: Path) -> None:
    env = {"KVLANE_CACHE_DIR": "", "XDG_CACHE_HOME": str(tmp_path / "xdg")}
    assert cache_dir(tmp_path, env).parent == tmp_path / "xdg" / "kvlane"
    env = {"KVLANE_CACHE_DIR": "", "XDG_CACHE_HOME": "", "HOME": str(tmp_path / "home")}
    assert cache_dir(tmp_path, env).parent == tmp_path / "home" / ".cache" / "kvlane"


def test_home_that_cannot_be_written_falls_back_to_a_private_folder(tmp_path: Path) -> None:
    # A file in the way refuses even root, whom permissions do not stop.
    (tmp_path / "home").write_text("no folder")
    (tmp_path / "tmp").mkdir()
    env = {
        "KVLANE_CACHE_DIR": "",
        "XDG_CACHE_HOME": "",
        "HOME": str(tmp_path / "home"),
        "TMPDIR": str(tmp_path / "tmp"),
    }
    program = f"{WHERE}; print(oct(jit.CACHE_DIR.stat().st_mode & 0o777))"
    path, mode = run(["-c", program], tmp_path, env).split()
    assert Path(path).parent == tmp_path / "tmp"
    assert mode == "0o700"
    assert not Path(path).exists(), "a temporary folder must not be left behind"


def test_folders_that_were_not_used_for_long_are_removed(tmp_path: Path) -> None:
    env = {"KVLANE_CACHE_DIR": str(tmp_path)}
    old, recent = tmp_path / "kernels-old", tmp_path / "kernels-recent"
    old.mkdir()
    recent.mkdir()
    os.utime(old, (1, 1))
    current = cache_dir(tmp_path, env)
    assert not old.exists()
    assert recent.exists()
    assert current.exists()


def test_kernels_of_other_packages_stay_where_they_are(tmp_path: Path) -> None:
    program = "import numba, kvlane.kernels.native.rawmem; print(repr(numba.config.CACHE_DIR))"
    assert run(["-c", program], tmp_path, {"KVLANE_CACHE_DIR": str(tmp_path)}) == "''"


def test_second_process_loads_what_the_first_compiled(tmp_path: Path) -> None:
    (tmp_path / "half.py").write_text(KERNEL)
    env = {"KVLANE_CACHE_DIR": str(tmp_path / "cache")}
    assert run(["half.py"], tmp_path, env) == "1.5 0"
    assert run(["half.py"], tmp_path, env) == "1.5 1"


def test_without_the_jit_a_kernel_is_the_function_itself(tmp_path: Path) -> None:
    (tmp_path / "half.py").write_text(KERNEL)
    env = {"KVLANE_CACHE_DIR": str(tmp_path / "cache"), "NUMBA_DISABLE_JIT": "1"}
    assert run(["half.py"], tmp_path, env) == "1.5 0"


RACE = """
import sys
from kvlane.kernels import jit

def adding(number):
    @jit.kernel
    def add(x):
        return x + number
    return add

kernels = [adding(int(number)) for number in sys.argv[1:]]
print(*(kernel(1000) for kernel in kernels))
print(*(sum(kernel.stats.cache_hits.values()) for kernel in kernels))
"""


def test_kernels_of_one_name_that_are_stored_at_once_stay_apart(tmp_path: Path) -> None:
    env = {"KVLANE_CACHE_DIR": str(tmp_path / "cache")}
    program = tmp_path / "race.py"
    program.write_text(RACE)
    with ThreadPoolExecutor() as pool:
        racers = [pool.submit(run, [str(program), n], tmp_path, env) for n in ("1", "2", "3")]
        assert [racer.result() for racer in racers] == ["1001\n0", "1002\n0", "1003\n0"]
    assert run([str(program), "1", "2", "3"], tmp_path, env) == "1001 1002 1003\n1 1 1"


def test_processes_that_want_one_kernel_at_once_compile_it_once(tmp_path: Path) -> None:
    env = {"KVLANE_CACHE_DIR": str(tmp_path / "cache")}
    (tmp_path / "race.py").write_text(RACE)
    with ThreadPoolExecutor() as pool:
        printed = pool.map(lambda _: run(["race.py", "1"], tmp_path, env), range(3))
        assert sorted(printed) == ["1001\n0", "1001\n1", "1001\n1"]
