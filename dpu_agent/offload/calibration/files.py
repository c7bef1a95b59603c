"""Reads and writes the files of tables. Each failure is a ``StorageError`` that names the file."""

from __future__ import annotations

import os
import secrets
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

import numpy as np

from dpu_agent.offload.calibration.tables import (
    HEAD_BYTES,
    Tables,
    TablesHeader,
    parse_head,
    parse_tables,
)
from kvlane.errors import StorageError, StorageFormatError


@contextmanager
def _opened(path: Path) -> Iterator[tuple[IO[bytes], bytes, TablesHeader, int]]:
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            if not stat.S_ISREG((found := os.fstat(file.fileno())).st_mode):
                raise StorageFormatError("it is no regular file")
            tables_id, header, nbytes = parse_head(file.read(HEAD_BYTES))
            if nbytes != found.st_size:
                raise StorageFormatError(f"it has {found.st_size} bytes instead of {nbytes}")
            yield file, tables_id, header, nbytes
    except StorageFormatError as error:
        raise StorageFormatError(
            f"{path} is unusable, because {error}; copy it again, or restore a backup"
        ) from None
    except OSError as error:
        raise StorageError(f"{path} cannot be read ({error.strerror}); check it") from None
    except MemoryError:
        raise StorageError(f"{path} does not fit into memory; free some") from None


def read_head(path: Path) -> tuple[bytes, TablesHeader]:
    """Return the id and the header, of which only the form is checked."""
    with _opened(path) as (_, tables_id, header, _):
        return tables_id, header


def read_tables(path: Path) -> Tables:
    """Read and check a whole file."""
    with _opened(path) as (file, _, _, nbytes):
        file.seek(0)
        return parse_tables(np.fromfile(file, np.uint8, nbytes))


def write_tables(path: Path, tables: Tables) -> None:
    """Create or replace a file durably."""
    draft = path.with_name(f".{secrets.token_hex(8)}.new")
    try:
        try:
            with draft.open("xb") as file:
                file.write(tables.raw.data)
                file.flush()
                os.fsync(file.fileno())
            draft.replace(path)
        finally:
            draft.unlink(missing_ok=True)
        folder = os.open(path.parent, os.O_RDONLY)
        try:
            os.fsync(folder)
        finally:
            os.close(folder)
    except OSError as error:
        raise StorageError(
            f"{path} cannot be written ({error.strerror}); check the folder and its room"
        ) from None
