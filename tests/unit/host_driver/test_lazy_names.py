"""The names of ``host_driver`` are imported on first use, and behave as ordinary ones."""

import pytest

import host_driver
from tests.support.repository import run_python

NAMES = """
import sys, host_driver
assert set(host_driver.__all__) <= set(dir(host_driver))
assert not {"grpc", "numpy", "numba"} & sys.modules.keys()
host_driver.AdminClient, host_driver.ConversationClient, host_driver.cluster.ClusterClient
assert "numba" not in sys.modules
assert host_driver.fallback.config.FallbackConfig is host_driver.FallbackConfig
assert host_driver.connection.session.Session
from host_driver import *
assert all(globals()[name] is vars(host_driver)[name] for name in host_driver.__all__)
"""
FORK_HANDLERS = """
import os
order = []
register = os.register_at_fork
def note(**handlers):
    order.append(getattr(handlers.get("before"), "__module__", None))
    register(**handlers)
os.register_at_fork = note
import host_driver
host_driver.AdminClient
with host_driver.connect_sync("emulated:", namespace=host_driver.Namespace(name="a")):
    print(*order)
"""


def test_names_and_submodules_are_found_on_first_use(tmp_path):
    done = run_python(["-c", NAMES], cwd=tmp_path)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("name", ["never_was", "never.was", "", "__pycache__"])
def test_an_unknown_name_is_an_attribute_error(name):
    assert not hasattr(host_driver, name)


@pytest.mark.slow
def test_a_fork_pauses_grpc_then_locks_the_nic_and_then_the_compiler(tmp_path):
    done = run_python(["-c", FORK_HANDLERS], cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    turn = done.stdout.split()[::-1].index
    nic = turn("kvlane.transport.verbs.forks")
    assert turn("host_driver.connection.control_pause") < nic < turn("kvlane.kernels.jit.forking")
