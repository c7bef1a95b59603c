"""Folders in the kernel cache that appear whole or not at all."""

from __future__ import annotations

import tempfile
from collections.abc import Callable
from pathlib import Path

from kvlane.errors import StorageError
from kvlane.kernels.jit import folder


def cached_folder(name: str, fill: Callable[[Path], None]) -> Path:
    """Return the folder ``name``. If it is missing, ``fill`` writes it under another path first."""
    for target in folder.wanted() / name, folder.CACHE_DIR / name:
        if target.is_dir():
            return target
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with folder.claim(name), tempfile.TemporaryDirectory(".part", dir=target.parent) as work:
            if not target.is_dir():
                fill(Path(work, name))
                Path(work, name).rename(target)
    except OSError as error:
        if not target.is_dir():
            raise StorageError(
                f"{target} cannot be written: {error.strerror}; "
                "set KVLANE_CACHE_DIR to a writable folder"
            ) from error
    return target
