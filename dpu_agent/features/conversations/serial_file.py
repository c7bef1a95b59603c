"""The serial of the catalogue's last synced change, in a file beside the catalogue.

    serial (8) | CRC-32 of the serial (4), little-endian

A catalogue that is behind it has lost acknowledged changes. The file is written after the change,
and is not synced: a power failure may leave it behind the catalogue, but never ahead.
"""

from __future__ import annotations

import os
import struct
import zlib
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

FILE = "conversations.serial"
_SERIAL = struct.Struct("<Q")
_RECORD = struct.Struct("<QI")


def note_serial(directories: Iterable[Path], serial: int) -> None:
    """Overwrite the file in each directory that takes it."""
    record = _record_of(serial)
    for directory in directories:
        with suppress(OSError):  # the change itself is safe
            descriptor = os.open(directory / FILE, os.O_WRONLY | os.O_CREAT, 0o600)
            try:
                os.pwrite(descriptor, record, 0)
            finally:
                os.close(descriptor)


def noted_serial(directories: Iterable[Path]) -> int:
    """Return the highest serial of the sound files, or 0."""
    return max(map(_serial_in, directories), default=0)


def _serial_in(directory: Path) -> int:
    try:
        with (directory / FILE).open("rb") as file:
            record = file.read(_RECORD.size)
        serial: int = _RECORD.unpack(record)[0]
    except (OSError, struct.error):
        return 0
    return serial if record == _record_of(serial) else 0


def _record_of(serial: int) -> bytes:
    return _RECORD.pack(serial, zlib.crc32(_SERIAL.pack(serial)))
