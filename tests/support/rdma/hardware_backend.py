"""Programs on the hardware backend, over the C libraries of ``kvlane run``."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from emulator.devices.config import FabricConfig
from emulator.ibverbs.server import DeviceServer
from tests.support.rdma import pyverbs_build
from tests.support.rdma.verbs_checks import require_headers
from tests.support.repository import SOURCE_ROOTS
from tests.support.requirements import lacking

OTHER_PYVERBS = os.environ.get("KVLANE_TEST_PYVERBS")
"""The package folder of a pyverbs that takes the place of the one from ``make pyverbs``."""


@contextmanager
def under_run(
    verbs: str, folder: Path, devices: int = 1, **settings: str
) -> Iterator[dict[str, str]]:
    """The variables of a program on emulated devices, whose Python has pyverbs only if asked."""
    require_headers()
    path = list(SOURCE_ROOTS)
    if verbs == "pyverbs":
        if not (OTHER_PYVERBS or pyverbs_build.COMPLETE.exists()):
            lacking("pyverbs is not built for this Python; run make pyverbs")
        (folder / "pyverbs").symlink_to(OTHER_PYVERBS or pyverbs_build.PACKAGE)
        path.append(folder)
    with DeviceServer(FabricConfig(devices=devices, **settings)) as server:
        yield server.environment(os.environ) | {"PYTHONPATH": os.pathsep.join(map(str, path))}
