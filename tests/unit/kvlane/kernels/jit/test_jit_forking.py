"""A fork beside a thread that loads a kernel hangs neither the parent nor the child."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.support.repository import run_python

BEGIN = """
import faulthandler, os, threading
import {}
from numba.core.compiler_lock import global_compiler_lock
faulthandler.dump_traceback_later(60, exit=True)
holding, forking, forked = threading.Event(), threading.Event(), threading.Event()
"""
FORK = """
threading.Thread(target=load_kernel).start()
holding.wait()
if os.fork() == 0:
    os._exit(0 if global_compiler_lock._lock.acquire(blocking=False) else 1)
forked.set()
assert os.wait()[1] == 0
"""
INSIDE_A_DEVICE = """
from emulator.pyverbs import devices
opened = devices(1)
nic = opened.__enter__()[0].open().nic
lock_nic = nic.before_fork
nic.before_fork = lambda: (forking.set(), lock_nic())
def load_kernel():
    with nic.lock:
        holding.set()
        forking.wait()
        with global_compiler_lock:
            pass
"""
UNTIL_THE_FORK_IS_OVER = """
def load_kernel():
    with global_compiler_lock:
        holding.set()
        forked.wait()
"""
DRIVER, EMULATOR = "host_driver.connection.session", "emulator.devices.fabric"


@pytest.mark.slow
@pytest.mark.parametrize("imports", [(DRIVER, EMULATOR), (EMULATOR, DRIVER)])
def test_a_fork_waits_for_a_device_whose_thread_loads_a_kernel(tmp_path: Path, imports) -> None:
    done = run_python(
        ["-c", BEGIN.format(", ".join(imports)) + INSIDE_A_DEVICE + FORK], cwd=tmp_path
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
@pytest.mark.parametrize("module", [DRIVER, EMULATOR])
def test_a_child_can_load_kernels_while_its_parent_compiles(tmp_path: Path, module) -> None:
    program = BEGIN.format(module) + UNTIL_THE_FORK_IS_OVER + FORK
    done = run_python(["-c", program], cwd=tmp_path)
    assert done.returncode == 0, done.stderr
