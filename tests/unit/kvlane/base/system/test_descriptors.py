"""Descriptors for memory and processes behave as those of a Python that has the names."""

from __future__ import annotations

import fcntl
import os
import subprocess
import sys
from pathlib import Path

import pytest

from kvlane.base.system import descriptors
from tests.support.repository import ROOT
from tests.support.waiting import is_readable

_AS_IN_CONDA = """
import fcntl, os
for module in os, fcntl:
    for name in dir(module):
        if name in ("pidfd_open", "memfd_create") or name.startswith("MFD_") or "SEAL" in name:
            delattr(module, name)
"""
_ROUND_TRIP = """
import host_driver
with host_driver.connect_sync("emulated:?link=pcie&capacity=1MiB&workers=1") as dpu:
    dpu.store([bytes(32)], [b"block"])
    assert dpu.match([bytes(32)]) == 1
"""


@pytest.mark.skipif(not hasattr(fcntl, "F_ADD_SEALS"), reason="this Python lacks the names")
def test_the_numbers_are_those_of_python() -> None:
    theirs = {"F_SEAL_FUTURE_WRITE": 0x10, **vars(os), **vars(fcntl)}
    ours = {name: value for name, value in vars(descriptors).items() if name[0] in "MF"}
    assert len(ours) == 8
    assert ours == {name: theirs[name] for name in ours}


def test_a_memfd_has_its_name_and_is_not_inherited() -> None:
    with open(descriptors.memfd_create("näme"), "rb") as file:
        assert os.readlink(f"/proc/self/fd/{file.fileno()}") == "/memfd:näme (deleted)"
        assert not os.get_inheritable(file.fileno())


def test_a_pidfd_tells_of_the_end_and_a_missing_process_is_named() -> None:
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        fd = descriptors.pidfd_open(child.pid)
        assert not is_readable(fd)
    assert is_readable(fd)
    os.close(fd)
    with pytest.raises(ProcessLookupError):
        descriptors.pidfd_open(child.pid)


@pytest.mark.slow
def test_driver_and_agent_work_on_a_python_without_the_names(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(_AS_IN_CONDA)
    path = os.pathsep.join(map(str, (tmp_path, ROOT, ROOT / "proto")))
    done = subprocess.run(
        [sys.executable, "-c", _ROUND_TRIP],
        env={**os.environ, "PYTHONPATH": path},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
