"""The lists of entries are complete, and a test that compiles fails."""

import json

import pytest

from kvlane.kernels.jit import JIT_ENABLED, catalogue
from tests.support.plugins.compiled_ahead import LAZY_VARIABLE
from tests.support.repository import module_name, package_files, run_python
from tests.warm import record, suite_entries
from tests.warm.called_kernels import called_kernels

needs_jit = pytest.mark.skipif(not JIT_ENABLED, reason="plain Python has no entries")

UNLISTED = """
from kvlane.kernels.jit import kernel
@kernel
def echo(value):
    return value
"""
TESTS = """
import subprocess, sys, unlisted
def test_itself():
    unlisted.echo(1)
def test_child():
    subprocess.run([sys.executable, "-c", "import unlisted; unlisted.echo(1.0)"], check=True)
def test_listed():
    from emulator.roce._psn_kernels import psn_diff
    psn_diff(2, 1)
"""


@pytest.mark.slow
def test_each_kernel_that_the_product_calls_is_listed():
    """A recording misses a call that only a race or a timeout reaches; the sources show it."""
    called = called_kernels({module_name(path): path.read_text() for path in package_files()})
    listed = {row[0] for row in suite_entries.all_rows()}
    assert called
    assert called - listed == set(), "reach these in tests/warm/programs.py, and run make entries"


@pytest.mark.parametrize(
    "use", ["from p.a_kernels import echo\necho(1)", "from p import a_kernels as a\na.echo(1)"]
)
def test_control_called_kernels(use):
    assert called_kernels({"p.a_kernels": UNLISTED, "p.b": use}) == {"p.a_kernels:echo"}
    assert called_kernels({"p.a_kernels": UNLISTED, "p.b_kernels": use}) == set()


@needs_jit
def test_a_recording_keeps_the_rows_that_it_missed_unless_they_are_outdated():
    row = catalogue.sets()["psp"][0]
    gone = [f"{row[0]}_gone", *row[1:]]
    assert record.kept_rows([row, gone], {}) == {json.dumps(row)}

    name = next(name for name in catalogue.tuples() if ":StoreArrays#" in name)
    row = next(row for row in catalogue.sets()["agent"] if name in row)
    assert record.kept_rows([row], {name: []}) == {json.dumps(row)}
    assert record.kept_rows([row], {f"{name}0": []}) == set()


@needs_jit
@pytest.mark.slow
def test_a_test_fails_when_it_or_its_child_compiles(tmp_path):
    (tmp_path / "unlisted.py").write_text(UNLISTED)
    (tmp_path / "test_some.py").write_text(TESTS)
    command = ["-m", "pytest", "-p", "tests.conftest", f"--basetemp={tmp_path / 'temporary'}"]
    output = run_python(command, cwd=tmp_path, env={LAZY_VARIABLE: "0"}).stdout
    assert "3 passed, 2 errors" in output
    for name in "test_itself", "test_child":
        assert f"compiled unlisted.echo; run make entries TESTS=test_some.py::{name}" in output
