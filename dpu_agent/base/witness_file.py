"""A number in a file of its own, which shows that other files have lost something.

    number (8) | CRC-32 of the number (4), little-endian

The file is written after the change that it counts, and is not synced. A power failure may leave it
behind, but never ahead.
"""

from __future__ import annotations

import os
import struct
import zlib
from contextlib import suppress
from pathlib import Path

_NUMBER = struct.Struct("<Q")
_RECORD = struct.Struct("<QI")


def note(path: Path, number: int) -> None:
    """Overwrite the file, if its directory takes that."""
    with suppress(OSError):  # the change itself is safe
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            os.pwrite(descriptor, _record_of(number), 0)
        finally:
            os.close(descriptor)


def noted(path: Path) -> int:
    """Return the number, or 0 if the file is missing or damaged."""
    try:
        with path.open("rb") as file:
            record = file.read(_RECORD.size)
        number: int = _RECORD.unpack(record)[0]
    except (OSError, struct.error):
        return 0
    return number if record == _record_of(number) else 0


def _record_of(number: int) -> bytes:
    return _RECORD.pack(number, zlib.crc32(_NUMBER.pack(number)))
