"""A check ends a checked run and names its kernel; other runs have no trace of it."""

from __future__ import annotations

import json
import shutil
import signal
from pathlib import Path

import pytest

from tests.support.repository import PACKAGES, run_python

pytestmark = pytest.mark.slow

KERNELS = """
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.calls import call, exported
from kvlane.kernels.native.rawmem import stack_words

@kernel
def halve(number):
    check(number >= 0)
    check(number % 2 == 0)
    return number // 2

@kernel
def halve_unchecked(number):
    return number // 2

def _word(index, _second, _third, _fourth):
    words = stack_words(2)
    words[:] = 7
    return words[index]

WORD = exported(_word)

@kernel
def word_by_address(function, index):
    return call(function, index, 0, 0, 0)
"""
SHIP = """
import platform
from kvlane.kernels.jit import shipped, shipping
shipping.ship(shipped.FOLDER, platform.machine(), ["one"])
"""
CODE_BYTES = """
import llvmlite.binding as llvm
from numba import int64
from kvlane.kernels.jit.dispatch import Entry
for each in halve, halve_unchecked:
    code = Entry(each, (int64,), by_symbol=True).machine_code().object_file
    sections = llvm.ObjectFileRef.from_data(code).sections()
    print(sum(section.size() for section in sections if section.is_text()))
"""
CHECKED, UNCHECKED = {"NUMBA_BOUNDSCHECK": "1"}, {}
INTERPRETED = {"NUMBA_DISABLE_JIT": "1"}


@pytest.fixture
def run(tmp_path: Path):
    """Runs a program beside a copy of kvlane whose catalogue has only ``halve``."""
    shutil.copytree(PACKAGES["kvlane"], tmp_path / "kvlane")
    (tmp_path / "kvlane/_some_kernels.py").write_text(KERNELS)
    catalogue = {"sets": {"one": [["kvlane._some_kernels:halve", "int64"]]}, "tuples": {}}
    (tmp_path / "kvlane/kernels/jit/entries.json").write_text(json.dumps(catalogue))
    usual = {"NUMBA_BOUNDSCHECK": "0", "NUMBA_DISABLE_JIT": "0"}
    usual["KVLANE_CACHE_DIR"] = str(tmp_path / "cache")

    def run(program: str, variables: dict[str, str]):
        source = f"from kvlane._some_kernels import *\n{program}"
        return run_python(["-c", source], cwd=tmp_path, search=[tmp_path], env=usual | variables)

    return run


@pytest.mark.parametrize(
    ("variables", "program", "message"),
    [
        (CHECKED, "halve(-2)", "check 1 failed in the kernel kvlane._some_kernels.halve\n"),
        (CHECKED, "halve(3)", "check 2 failed in the kernel kvlane._some_kernels.halve\n"),
        (
            CHECKED,
            "word_by_address(WORD.address, 2)",
            "an index is out of bounds in the kernel kvlane._some_kernels._word\n",
        ),
        (INTERPRETED, "halve(3)", "in halve\n    check(number % 2 == 0)\n"),
    ],
)
def test_a_failed_check_aborts_and_names_its_kernel(run, variables, program, message):
    sound = "print(halve(4), word_by_address(WORD.address, 1), flush=True)"
    done = run(f"{sound}\n{program}", variables)
    assert (done.returncode, done.stdout) == (-signal.SIGABRT, "2 7\n")
    assert done.stderr.endswith(message)


def test_a_users_own_numba_function_still_raises_for_a_bad_index(run):
    done = run("import numba, numpy\nnumba.njit(lambda a: a[2])(numpy.zeros(2))", CHECKED)
    assert done.returncode == 1
    assert "IndexError" in done.stderr


def test_a_check_adds_no_machine_code_to_an_unchecked_run(run):
    with_checks, without = map(int, run(CODE_BYTES, UNCHECKED).stdout.split())
    assert with_checks == without
    with_checks, without = map(int, run(CODE_BYTES, CHECKED).stdout.split())
    assert with_checks > without


@pytest.mark.parametrize("stored_by", ["halve(4)", SHIP], ids=["cache", "wheel"])
@pytest.mark.parametrize(
    ("earlier", "later", "status"),
    [(CHECKED, UNCHECKED, 0), (UNCHECKED, CHECKED, -signal.SIGABRT)],
    ids=["checked first", "unchecked first"],
)
def test_checked_and_unchecked_code_never_stand_in_for_each_other(
    run, stored_by, earlier, later, status
):
    assert run(stored_by, earlier).returncode == 0
    assert run("halve(3)", later).returncode == status
