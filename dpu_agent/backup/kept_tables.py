"""The models' tables in a target, without which the blocks of calibrated steps are unreadable."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress

import numpy as np

from dpu_agent.backup.repository import Repository
from dpu_agent.offload.calibration.tables import Tables, parse_tables
from dpu_agent.offload.tables_directory import TablesDirectory
from kvlane.errors import StorageError, StorageFormatError
from kvlane.limits import MAX_TABLES_BYTES, MAX_TABLES_HEADER_BYTES

TABLES = "tables"
_NAME = re.compile(r"[0-9a-f]{32}")


def send_tables(repository: Repository, directory: TablesDirectory) -> dict[str, int]:
    """Send the sound tables that the target lacks, and return the size of all that it has, by id.

    Only a block's body names its tables, so each backup keeps all that an earlier one had.
    """
    sizes = {name: n for name, n in repository.target.list(TABLES).items() if _NAME.fullmatch(name)}
    for tables_id in directory.ids():
        name = tables_id.hex()
        if name not in sizes and (tables := directory.read(tables_id, or_memory=True)):
            repository.target.put(TABLES, name, tables.raw.data)
            sizes[name] = len(tables.raw)
    return sizes


def fetch_tables(repository: Repository, name: str, nbytes: int) -> Tables:
    """Return checked tables. Damaged ones are removed, so that the next backup sends them again."""
    if _NAME.fullmatch(name) and nbytes <= MAX_TABLES_BYTES + 2 * MAX_TABLES_HEADER_BYTES:
        raw = np.empty(nbytes + 1, np.uint8)
        with suppress(StorageFormatError):
            tables = parse_tables(raw[: max(repository.target.read(TABLES, name, raw.data), 0)])
            if tables.id.hex() == name:
                return tables
        with suppress(StorageError):  # the target may be read-only
            repository.target.delete(TABLES, name)
    repository.distrust(())
    raise StorageFormatError(
        f"{TABLES}/{name[:32]} is missing or damaged in the target; run `kvlane backup create` on "
        f"an agent that has these tables, or put their file into offload.tables_directory"
    )


def verify_tables(repository: Repository, sizes: Mapping[str, int], *, is_quick: bool) -> None:
    """Raise ``StorageFormatError`` unless the target has all these tables."""
    there = repository.target.list(TABLES) if sizes else {}
    for name, nbytes in sizes.items():
        if not is_quick or there.get(name) != nbytes:
            fetch_tables(repository, name, nbytes)


def restore_tables(
    repository: Repository, sizes: Mapping[str, int], directory: TablesDirectory
) -> list[StorageFormatError]:
    """Give the agent the tables that it lacks, and return the error of each that is damaged."""
    errors = []
    for name, nbytes in sizes.items():
        try:
            if not (_NAME.fullmatch(name) and directory.read(bytes.fromhex(name), or_memory=False)):
                directory.add(fetch_tables(repository, name, nbytes))
        except StorageFormatError as error:
            errors.append(error)
    return errors
