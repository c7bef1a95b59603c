"""A device that is open compiles nothing any more that it calls from Python."""

from __future__ import annotations

import subprocess
import sys

import pytest

_CHECK = """
from kvlane.transport.shm import _entry_kernels as kernels
from kvlane.transport.shm.device import ShmDevice
from kvlane.kernels.jit import JIT_ENABLED

ShmDevice().close()
names = ("give_up_peer", "notify", "forget", "post_send", "post_recv", "poll_cq", "doze")
late = [name for name in names if JIT_ENABLED and not getattr(kernels, name).signatures]
assert not late, late
"""


@pytest.mark.slow
def test_what_only_failures_need_is_compiled_with_the_device() -> None:
    assert subprocess.run([sys.executable, "-c", _CHECK], check=False).returncode == 0
