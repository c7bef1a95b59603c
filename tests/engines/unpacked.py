"""Releases of engines that need a GPU, unpacked without their compiled libraries.

``make engines`` has them in a folder each, which the environment names.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest

VARIABLE = "KVLANE_UNPACKED"


def unpacked(distribution: str) -> Path:
    """The folder to put first in ``PYTHONPATH`` of a process that runs a release; without
    one the test is skipped."""
    for folder in map(Path, filter(None, os.environ.get(VARIABLE, "").split(os.pathsep))):
        if folder.name.partition("==")[0] == distribution:
            return folder
    pytest.skip(f"no release of {distribution} is unpacked; make engines does that")
