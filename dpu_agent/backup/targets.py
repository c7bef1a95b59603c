"""The target of backups: a folder, or a prefix in an S3 bucket. An object appears whole or not."""

from __future__ import annotations

import errno
import os
import re
import secrets
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Protocol

from dpu_agent.backup.buckets import BucketTarget
from dpu_agent.base.durable_files import sync_directory
from dpu_agent.base.environment import THIS_MACHINE, Environment
from dpu_agent.config import BackupConfig
from kvlane.errors import ConfigError, StorageError
from kvlane.limits import BACKUP_LISTING_PAGE

DRAFT = re.compile(r"\.[0-9a-f]{16}\.new")
"""The name of a file that is being written, or whose writer was killed."""
HOST = "{host}"
"""Stands for the machine's name in a target."""
_PATIENCE_S = 1.0


class BackupTarget(Protocol):
    """Objects in folders. Any thread may call; failures are ``StorageError``."""

    url: str

    def list(self, folder: str) -> dict[str, int]:
        """Return the size of each object by name."""

    def pages(self, folder: str) -> Iterator[dict[str, int]]:
        """Yield the same in pages. The objects of a page may be deleted before the next."""

    def read(self, folder: str, name: str, into: memoryview) -> int:
        """Read an object from its start; return the bytes read, or -1 if it is absent."""

    def put(self, folder: str, name: str, content: bytes | memoryview) -> None:
        """Create or replace an object durably."""

    def delete(self, folder: str, name: str) -> None:
        """Remove an object durably, if it exists."""


def open_target(
    url: str, config: BackupConfig, environment: Environment = THIS_MACHINE
) -> BackupTarget:
    """Return the target that a setting names, without reaching it."""
    if not url:
        raise ConfigError("backup.target is empty; set it to a folder or to s3://BUCKET/PREFIX")
    url = url.replace(HOST, environment.host_name())
    return BucketTarget(url, config) if url.startswith("s3://") else FolderTarget(url)


class ImpatientTarget:
    """A target whose calls are given up when the agent stops, so a silent one delays no stop."""

    def __init__(self, target: BackupTarget, is_stopping: Callable[[], bool]) -> None:
        self.url, self._target, self._is_stopping = target.url, target, is_stopping

    def _call[T](self, method: Callable[..., T], *arguments: object) -> T:
        answer: Future[T] = Future()

        def run() -> None:
            try:
                answer.set_result(method(*arguments))
            except BaseException as error:
                answer.set_exception(error)

        # Python's exit would wait for the thread of an executor.
        threading.Thread(target=run, name="kvlane-target", daemon=True).start()
        while not wait([answer], _PATIENCE_S).done:
            if self._is_stopping():
                raise StorageError(f"the agent stops, and {self.url} has not answered; try again")
        return answer.result()

    def list(self, folder: str) -> dict[str, int]:
        """Return the size of each object by name."""
        return self._call(self._target.list, folder)

    def pages(self, folder: str) -> Iterator[dict[str, int]]:
        """Yield the same in pages."""
        pages = self._target.pages(folder)
        while (page := self._call(partial(next, pages, None))) is not None:
            yield page

    def read(self, folder: str, name: str, into: memoryview) -> int:
        """Read an object from its start."""
        return self._call(self._target.read, folder, name, into)

    def put(self, folder: str, name: str, content: bytes | memoryview) -> None:
        """Create or replace an object."""
        self._call(self._target.put, folder, name, content)

    def delete(self, folder: str, name: str) -> None:
        """Remove an object."""
        self._call(self._target.delete, folder, name)


class FolderTarget:
    """The folder must exist, so that a missing mount is noticed."""

    def __init__(self, url: str) -> None:
        self.url, self._path = url, Path(url)

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            remedy = "create or mount the folder, and let the agent's user write to it"
            if error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
                remedy = "make room there, or run `kvlane backup prune`"
            raise StorageError(
                f"the target {self.url} fails ({error.strerror}); {remedy}"
            ) from error

    def list(self, folder: str) -> dict[str, int]:
        """Return the size of each file by name."""
        return {name: nbytes for page in self.pages(folder) for name, nbytes in page.items()}

    def pages(self, folder: str) -> Iterator[dict[str, int]]:
        """Yield the same in pages."""
        with self._explained():
            if folder not in os.listdir(self._path):
                return
            with os.scandir(self._path / folder) as found:
                while page := list(islice(found, BACKUP_LISTING_PAGE)):
                    sizes = {}
                    for each in page:
                        with suppress(FileNotFoundError):
                            if each.is_file():
                                sizes[each.name] = each.stat().st_size
                    yield sizes

    def read(self, folder: str, name: str, into: memoryview) -> int:
        """Read a file, and leave the page cache to others."""
        with self._explained(), suppress(FileNotFoundError):
            with (self._path / folder / name).open("rb") as file:
                nbytes = file.readinto(into)
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            return nbytes
        with self._explained():
            self._path.stat()  # without its mount, nothing is known about the file
        return -1

    def put(self, folder: str, name: str, content: bytes | memoryview) -> None:
        """Write a draft, sync it and rename it."""
        draft = self._path / folder / f".{secrets.token_hex(8)}.new"
        with self._explained():
            if not draft.parent.exists():
                draft.parent.mkdir(0o700, exist_ok=True)
                sync_directory(self._path)
            try:
                with open(
                    os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb"
                ) as file:
                    file.write(content)
                    file.flush()
                    os.fsync(file.fileno())
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
                draft.replace(draft.with_name(name))
            finally:
                draft.unlink(missing_ok=True)
            sync_directory(draft.parent)

    def delete(self, folder: str, name: str) -> None:
        """Remove a file."""
        with self._explained(), suppress(FileNotFoundError):
            (self._path / folder / name).unlink()
            sync_directory(self._path / folder)
