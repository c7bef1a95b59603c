"""vLLM's workers start in a script that has imported the driver, and with it numba."""

from __future__ import annotations

import subprocess
import sys

import pytest

SCRIPT = """
from host_driver import *
from vllm.platforms.cpu import CpuPlatform

CpuPlatform.register_triton_kernel_overrides()
"""


@pytest.mark.slow
def test_vllms_search_for_its_kernels_passes_the_drivers_modules():
    assert subprocess.run([sys.executable, "-c", SCRIPT], check=False).returncode == 0
