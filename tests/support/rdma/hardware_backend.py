"""Programs on the hardware backend, over the C libraries of ``kvlane run``."""

from __future__ import annotations

import os
import sysconfig
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from emulator.devices.config import FabricConfig
from emulator.ibverbs.server import DeviceServer
from tests.support.rdma.verbs_checks import require_headers
from tests.support.repository import SOURCE_ROOTS
from tests.support.requirements import lacking

PYVERBS = Path(os.environ.get("KVLANE_TEST_PYVERBS", "/usr/lib/python3/dist-packages/pyverbs"))
"""The real pyverbs: Debian's, or the package folder that the variable names."""


@contextmanager
def under_run(verbs: str, folder: Path, devices: int = 1) -> Iterator[dict[str, str]]:
    """The variables of a program on emulated devices, whose Python has pyverbs only if asked."""
    require_headers()
    path = list(SOURCE_ROOTS)
    if verbs == "pyverbs":
        if not PYVERBS.exists():
            lacking("install python3-pyverbs")
        if not any(PYVERBS.glob(f"*{sysconfig.get_config_var('EXT_SUFFIX')}")):
            pytest.skip("the system's pyverbs is built for another version of Python")
        (folder / "pyverbs").symlink_to(PYVERBS)
        path.append(folder)
    with DeviceServer(FabricConfig(devices=devices)) as server:
        yield server.environment(os.environ) | {"PYTHONPATH": os.pathsep.join(map(str, path))}
