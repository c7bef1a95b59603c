"""The directory with the models' tables. A new file is found when a session or block needs it."""

from __future__ import annotations

import logging
import threading
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from threadpoolctl import threadpool_limits

from dpu_agent.offload.calibration.files import read_head, read_tables, write_tables
from dpu_agent.offload.calibration.tables import SUFFIX, Tables, TablesHeader
from kvlane.codecs.cache_layout import CacheLayout, model_name
from kvlane.errors import ConfigError, MissingTablesError, StorageError
from kvlane.limits import MAX_TABLES_FILES

_REMEDY = "run `kvlane codec calibrate`, and put its file into the agent's offload.tables_directory"
_log = logging.getLogger(__name__)


class _TablesFile(NamedTuple):
    """A file as it was last seen. An unusable one has only the ``fault``."""

    stamp: tuple[int, ...]
    id: bytes = b""
    header: TablesHeader | None = None
    fault: str = ""


class TablesDirectory:
    """Tables stay in memory from their first use on. Any thread may call."""

    def __init__(self, directory: str = "") -> None:
        """Raise ``ConfigError`` if the directory cannot be listed."""
        self._path, self._lock = Path(directory) if directory else None, threading.Lock()
        self._files: dict[Path, _TablesFile] = {}
        self._loaded: dict[bytes, Tables] = {}
        self._missed: set[bytes] = set()
        try:
            self._look()
        except StorageError as error:
            raise ConfigError(str(error)) from None

    def _look(self) -> None:
        if self._path is None:
            return
        try:
            paths = sorted(path for path in self._path.iterdir() if path.suffix == SUFFIX)
        except OSError as error:
            raise StorageError(
                f"offload.tables_directory {self._path} cannot be listed ({error.strerror}); "
                f"create it, and let the agent's user read it"
            ) from None
        if len(paths) > MAX_TABLES_FILES:
            raise StorageError(f"{self._path} has {len(paths)} tables; keep {MAX_TABLES_FILES}")
        self._files = {path: self._seen(path) for path in paths}

    def _seen(self, path: Path) -> _TablesFile:
        stamp: tuple[int, ...] = ()
        with suppress(OSError):  # reading names the cause
            stamp = (found := path.stat()).st_ino, found.st_ctime_ns, found.st_size
        if (known := self._files.get(path)) is not None and known.stamp == stamp:
            return known
        try:
            return _TablesFile(stamp, *read_head(path))
        except StorageError as error:
            return _unusable(stamp, error)

    def _load(self, tables_id: bytes) -> Tables | None:
        for path, file in self._files.items():
            if tables_id not in self._loaded and file.id == tables_id:
                try:
                    tables = read_tables(path)
                except StorageError as error:
                    self._files[path] = _unusable(file.stamp, error)
                else:
                    threadpool_limits(1, "blas")  # its threads would take the lanes' cores
                    self._loaded[tables.id] = tables
        return self._loaded.get(tables_id)

    def get(self, tables_id: bytes) -> Tables:
        """Return the tables that a block names, or raise ``MissingTablesError``."""
        if (tables := self._loaded.get(tables_id)) is not None:
            return tables
        with self._lock:
            with suppress(StorageError):
                self._look()
            if (tables := self._load(tables_id)) is not None:
                return tables
            if len(self._missed) < MAX_TABLES_FILES:
                self._missed.add(tables_id)
        raise MissingTablesError(f"a block needs the tables {tables_id.hex()}; restore their file")

    def choose(self, steps: list[str], layout: CacheLayout) -> Tables:
        """Return the newest tables with which these steps fit a layout, or raise an error."""
        with self._lock:
            self._look()
            own = [(e.header, e.id) for e in self._files.values() if e.header]
            cause = ""
            for header, tables_id in sorted(own, key=lambda each: (-each[0].made_s, each[1])):
                if not header.is_for(layout):
                    continue
                misfits = [header.misfit(step, layout) for step in steps]
                if header.rotation != layout.rotation:
                    misfits.append(f"they are for the rotation {header.rotation}")
                if not any(misfits) and (tables := self._load(tables_id)) is not None:
                    return tables
                cause = cause or next(filter(None, misfits), "")
            name, faults = model_name(layout.model), self.faults()
        if cause:
            raise ConfigError(f"the tables of {name!r} do not fit, as {cause}; take another step")
        also = f", and {faults[0]}" if faults else ""
        raise ConfigError(f"the agent has no tables for the model {name!r}{also}; {_REMEDY}")

    def ids(self, *, missed: bool = False) -> set[bytes]:
        """Return the ids in the directory and in memory, and perhaps those that blocks lack."""
        with self._lock:
            with suppress(StorageError):
                self._look()
            listed = {file.id for file in self._files.values() if file.id}
            return listed.union(self._loaded, self._missed if missed else ())

    def read(self, tables_id: bytes, *, or_memory: bool) -> Tables | None:
        """Return tables without keeping them; None if no sound file has them."""
        for path, file in self._files.copy().items() if tables_id in self.ids() else ():
            with suppress(StorageError):
                if file.id == tables_id:
                    return read_tables(path)
        return self._loaded.get(tables_id) if or_memory else None

    def add(self, tables: Tables) -> None:
        """Write tables into the directory durably."""
        if self._path is None:
            raise ConfigError("the backup has a model's tables; set offload.tables_directory")
        write_tables(self._path / f"{tables.id.hex()}{SUFFIX}", tables)

    def causes(self) -> dict[str, str]:
        """Return the condition while a file is unusable, or blocks lack their tables."""
        if self._lock.acquire(blocking=False):  # loading takes long
            with suppress(StorageError):
                if self._missed or self.faults():
                    self._look()
            self._missed -= {file.id for file in self._files.values()}
            self._lock.release()
        missed = [f"blocks miss for lack of the tables {e.hex()}" for e in self._missed.copy()]
        causes = ", and ".join(sorted(missed)[:1] + self.faults()[:1])
        return {"tables_missing": causes} if causes else {}

    def faults(self) -> list[str]:
        """Return the cause for each file that is known as unusable."""
        return [file.fault for file in self._files.copy().values() if file.fault]


def _unusable(stamp: tuple[int, ...], error: StorageError) -> _TablesFile:
    _log.warning("%s", error)
    return _TablesFile(stamp, fault=error.cause)
