"""Shared code is compiled once, and an edit compiles only the code that it changes."""

from collections import Counter

import pytest

from kvlane.kernels.jit import JIT_ENABLED, catalogue, shipping
from tests.support.repository import SOURCE_ROOTS, run_python
from tests.warm import suite_entries

KERNELS = """
from typing import NamedTuple
import numpy as np
from kvlane.kernels.jit import by_reference, fingerprint, kernel, shared_kernel

STEP = 1

@by_reference
class Inner(NamedTuple):
    words: np.ndarray
    is_open: bool

@by_reference
class Outer(NamedTuple):
    inner: Inner
    pair: tuple

@shared_kernel
def large(outer):
    if not outer.inner.is_open:
        raise ValueError("closed")
    outer.inner.words[0] += STEP * outer.pair[0]
    outer.inner.words[1] += STEP * outer.pair[1]
    return outer.inner.words[0] + outer.inner.words[1]

@kernel
def first(outer):
    return large(outer) + 100

@kernel
def second(words):
    return large(Outer(Inner(words, True), (2, 3)))

@kernel
def apart():
    return 7
"""
USE = """
from emulator.sample import *
words = np.zeros(2, np.int64)
print(first(Outer(Inner(words, True), (2, 3))), second(words), apart(), end=" ")
try:
    first(Outer(Inner(words, False), (2, 3)))
except ValueError as error:
    print(error, *(k.__name__ for k in (large, first, second, apart) if k.linkable.signatures))
"""
WITH_NUMBAS_CACHE = """
import numba
from emulator.sample import *
print(numba.njit(cache=True)(lambda words: second(words))(np.zeros(2, np.int64)))
"""


def run(folder, kernels=KERNELS, program=USE):
    """Run a program on kernels that count as kvlane's own."""
    (folder / "emulator").mkdir(exist_ok=True)
    (folder / "emulator/__init__.py").touch()
    (folder / "emulator/sample.py").write_text(kernels)
    if not (folder / "program.py").exists():
        (folder / "program.py").write_text(program)
    variables = {"KVLANE_CACHE_DIR": str(folder / "cache"), "NUMBA_DISABLE_JIT": "0"}
    done = run_python(["program.py"], cwd=folder, search=SOURCE_ROOTS, env=variables)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.slow
def test_an_edit_translates_only_the_kernels_that_it_changes(tmp_path):
    assert run(tmp_path) == "105 10 7 closed large first second apart"
    assert run(tmp_path, f"# a comment\n{KERNELS}") == "105 10 7 closed"
    assert run(tmp_path, KERNELS.replace("100", "200")) == "205 10 7 closed first"
    edited = KERNELS.replace("STEP = 1", "STEP = 2")
    assert run(tmp_path, edited) == "110 20 7 closed large first second"


@pytest.mark.slow
def test_python_may_call_shared_code_that_another_process_has_compiled(tmp_path):
    kernels = f"{KERNELS}\ncopied = shared_kernel(lambda words: (words.copy(), words))"
    program = "from emulator.sample import *\nprint(*copied(np.arange(2)))"
    caller = "\ninner = copied\ncopied = kernel(lambda words: inner(words))"
    assert run(tmp_path, kernels + caller, program) == "[0 1] [0 1]"
    assert run(tmp_path, kernels, program) == "[0 1] [0 1]"


@pytest.mark.slow
def test_damaged_shared_code_is_compiled_again(tmp_path):
    run(tmp_path)
    (shared,) = tmp_path.rglob("*.large-*.kernel")
    shared.write_bytes(shared.read_bytes()[:-9])
    assert run(tmp_path) == "105 10 7 closed large first"
    assert run(tmp_path) == "105 10 7 closed"


@pytest.mark.slow
def test_code_with_a_constant_changed_at_run_time_is_not_kept(tmp_path):
    changed = f"{KERNELS}\nfingerprint.fingerprint(large.py_func)\nSTEP = 2"
    assert run(tmp_path, changed).startswith("110 20")
    assert run(tmp_path) == "105 10 7 closed large first second"


@pytest.mark.slow
def test_a_function_in_numbas_own_cache_may_call_shared_code(tmp_path):
    assert run(tmp_path, program=WITH_NUMBAS_CACHE) == "5"
    assert list(tmp_path.rglob("*.nbc"))
    assert run(tmp_path) == "5"


@pytest.mark.slow
@pytest.mark.skipif(not JIT_ENABLED, reason="plain Python has no machine code")
def test_the_keys_of_all_entries_are_equal_in_any_order_of_imports(tmp_path):
    program = "from tests.warm.suite_entries import *\n"
    program += "print(*(entry_of(row).key for row in reversed(all_rows())))"
    keys = [suite_entries.entry_of(row).key for row in reversed(suite_entries.all_rows())]
    assert run_python(["-c", program], cwd=tmp_path).stdout.split() == keys


@pytest.mark.skipif(not JIT_ENABLED, reason="plain Python has no machine code")
def test_every_entry_of_the_catalogue_can_be_shipped():
    for rows in catalogue.sets().values():
        for entry in map(catalogue.entry_of, rows):
            assert all(map(shipping.portable, entry.machine_code().with_callees().values()))


@pytest.mark.skipif(not JIT_ENABLED, reason="plain Python has no machine code")
def test_the_serving_loop_has_one_body():
    rows = [row for row in suite_entries.all_rows() if "data._serve_kernels:" in row[0]]
    assert {row[0].partition(":")[2] for row in rows} == {"run", "resume", "serve_once"}
    codes = {}
    for row in rows:
        codes |= suite_entries.entry_of(row).machine_code().with_callees()
    copies = Counter(name for code in codes.values() for name in code.functions)
    assert copies["dpu_agent.data._command_kernels.advance"] == 1
    assert copies["dpu_agent.data._serve_kernels.serve"] == 1
    assert copies["dpu_agent.data._serve_kernels._post_due"] == 1
