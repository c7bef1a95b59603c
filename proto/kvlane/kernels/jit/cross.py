"""Compile the entries of the wheel for aarch64, on a machine of either architecture.

Under qemu the compiler would need half an hour, so LLVM emits for Arm where it runs at full speed.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from kvlane.kernels.jit import catalogue, folder
from kvlane.kernels.jit.shipping import ship

ARM = "aarch64"


def compile_for_arm() -> Path:
    """Return a folder with the content of the wheel's ``shipped.FOLDER``."""
    compiled = folder.CACHE_DIR / ARM
    shutil.rmtree(compiled, ignore_errors=True)
    ship(compiled, ARM, list(catalogue.sets()), tuned=True)
    return compiled
