"""The control of the plugin that overwrites freed arrays."""

import shutil

import pytest

from tests.support.repository import ROOT, run_python
from tests.support.requirements import lacking

READS_FREED_ARRAY = """
import ctypes, numpy
def test_read():
    array = numpy.zeros(8, numpy.int64)
    word = ctypes.c_int64.from_address(array.ctypes.data)
    del array
    assert hex(word.value) == "0x0"
"""


@pytest.mark.slow
def test_a_read_of_a_freed_array_fails(tmp_path):
    if not shutil.which("cc"):
        lacking("a C compiler")
    (tmp_path / "test_read.py").write_text(READS_FREED_ARRAY)
    options = [
        "-c",
        str(ROOT / "pyproject.toml"),
        "--rootdir=.",
        "-ptests.support.plugins.freed_memory",
    ]
    done = run_python(["-m", "pytest", *options, "test_read.py"], cwd=tmp_path)
    assert "0x5a5a5a5a5a5a0000" in done.stdout
