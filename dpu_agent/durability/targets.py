"""The target of backups: a folder, or a prefix in an S3 bucket. An object appears whole or not."""

from __future__ import annotations

import configparser
import errno
import os
import re
import secrets
import socket
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple, Protocol, TypeVar

from dpu_agent.base.durable_files import sync_directory
from dpu_agent.config import BackupConfig
from kvlane.errors import ConfigError, StorageError
from kvlane.text.saved_files import UnreadableFileError, read_text

DRAFT = re.compile(r"\.[0-9a-f]{16}\.new")
"""The name of a file that is being written, or whose writer was killed."""
_S3_CLIENT = {"allow_http": True, "connect_timeout": "5s", "timeout": "60s"}
_S3_RETRIES = {"max_retries": 4, "retry_timeout": timedelta(seconds=15)}
_S3_REMEDIES = {
    r"\b40[13]\b|AccessDenied|Signature|InvalidAccessKey|(Expired|Invalid)Token|privileges": (
        "check the keys in backup.s3_key_file, and their permissions"
    ),
    r"NoSuchBucket|\b404\b": "create the bucket, or correct its name",
    r"error sending|connect|timed? ?out": "the server does not answer; check backup.s3_endpoint",
    r"": "check the server and its room",
}
_MOST_TOLD, _PATIENCE_S = 300, 1.0
T = TypeVar("T")
_KEY_NAMES = "aws_access_key_id", "aws_secret_access_key", "aws_session_token"
_ENVIRONMENT_LOCK = threading.Lock()


class BackupTarget(Protocol):
    """Objects in folders. Any thread may call; failures are ``StorageError``."""

    url: str

    def list(self, folder: str) -> dict[str, int]:
        """Return the size of each object by name."""

    def read(self, folder: str, name: str, into: memoryview) -> int:
        """Read an object from its start; return the bytes read, or -1 if it is absent."""

    def put(self, folder: str, name: str, content: bytes | memoryview) -> None:
        """Create or replace an object durably."""

    def delete(self, folder: str, name: str) -> None:
        """Remove an object durably, if it exists."""


def open_target(url: str, config: BackupConfig) -> BackupTarget:
    """Return the target that a setting names, without reaching it."""
    if not url:
        raise ConfigError("backup.target is empty; set it to a folder or to s3://BUCKET/PREFIX")
    url = url.replace("{host}", socket.gethostname())
    return BucketTarget(url, config) if url.startswith("s3://") else FolderTarget(url)


class ImpatientTarget:
    """A target whose calls are given up when the agent stops, so a silent one delays no stop."""

    def __init__(self, target: BackupTarget, is_stopping: Callable[[], bool]) -> None:
        self.url, self._target, self._is_stopping = target.url, target, is_stopping

    def _call(self, method: Callable[..., T], *arguments: object) -> T:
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
        sizes = {}
        with self._explained():
            for name in os.listdir(self._path / folder) if folder in os.listdir(self._path) else ():
                with suppress(FileNotFoundError):
                    if (path := self._path / folder / name).is_file():
                        sizes[name] = path.stat().st_size
        return sizes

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


class S3Keys(NamedTuple):
    """The content of ``backup.s3_key_file``. Only temporary keys have a token."""

    access: str
    secret: str
    session_token: str


def read_s3_keys(name: str) -> S3Keys:
    """Return the keys from a file in the form of AWS's credentials."""
    remedy = "write aws_access_key_id = ... and aws_secret_access_key = ... into backup.s3_key_file"
    parser = configparser.ConfigParser(
        interpolation=None, strict=False, delimiters="=", inline_comment_prefixes=("#", ";")
    )
    try:
        if not Path(name).is_file():
            raise UnreadableFileError("it is no file")
        lines = map(str.strip, read_text(Path(name)).splitlines())
        parser.read_string("\n".join(["[default]", *lines]))
        keys = S3Keys(*(parser["default"].get(each, "").strip("\"'") for each in _KEY_NAMES))
    except (OSError, UnreadableFileError) as error:
        cause = getattr(error, "strerror", None) or error
        raise ConfigError(f"the S3 keys in {name!r} cannot be read ({cause}); {remedy}") from None
    except configparser.Error:  # its text may quote a secret
        keys = S3Keys("", "", "")
    if not all(re.fullmatch(r"[!-~]{1,1024}", each) for each in (keys.access, keys.secret)):
        raise ConfigError(f"{name} has no S3 keys of the profile default; {remedy}")
    if not re.fullmatch(r"[!-~]*", keys.session_token):
        raise ConfigError(f"the aws_session_token in {name} is malformed; copy it again")
    return keys


@contextmanager
def _without_aws_variables() -> Iterator[None]:
    """Hide the ``AWS_*`` variables from native code. ``os.environ`` keeps them for other threads.

    obstore reads them all when it builds a client, and no option undoes some of them.
    """
    with _ENVIRONMENT_LOCK:
        hidden = {name: value for name, value in os.environ.items() if name.startswith("AWS_")}
        try:
            for name in hidden:
                os.unsetenv(name)
            yield
        finally:
            for name, value in hidden.items():
                os.putenv(name, value)


@lru_cache(maxsize=4)
def _s3_client(url: str, endpoint: str, region: str, keys: S3Keys) -> Any:
    """Return a client that only these arguments configure.

    Clients are kept, because a process with threads should seldom change its environment.
    """
    from obstore.store import S3Store

    bucket, _, prefix = url.removeprefix("s3://").partition("/")
    options: dict[str, Any] = {"access_key_id": keys.access, "secret_access_key": keys.secret}
    options |= {"client_options": _S3_CLIENT, "retry_config": _S3_RETRIES}
    if endpoint:
        options["endpoint"] = endpoint
    if keys.session_token:
        options["session_token"] = keys.session_token
    with _without_aws_variables():
        return S3Store(bucket, prefix=prefix.strip("/") or None, region=region, **options)


class BucketTarget:
    """Always has keys, so the client never asks a cloud's metadata service for some."""

    def __init__(self, url: str, config: BackupConfig) -> None:
        if find_spec("obstore") is None:
            raise ConfigError(f"{url} needs obstore; pip install 'kvlane[s3]'")
        self.url = url
        keys = read_s3_keys(config.s3_key_file)
        with self._explained():
            self._store = _s3_client(url, config.s3_endpoint, config.s3_region, keys)

    @contextmanager
    def _explained(self) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # obstore's errors have several roots
            text = " ".join(str(error).partition("Debug source")[0].split())
            remedy = next(r for words, r in _S3_REMEDIES.items() if re.search(words, text, re.I))
            code = re.search(r"<Code>(\w+)</Code>", text)
            cause = code[1] if code else text[-_MOST_TOLD:]
            raise StorageError(f"the target {self.url} fails ({cause}); {remedy}") from None

    def list(self, folder: str) -> dict[str, int]:
        """Return the size of each object by name."""
        with self._explained():
            found = self._store.list(folder).collect()
        return {each["path"].removeprefix(f"{folder}/"): each["size"] for each in found}

    def read(self, folder: str, name: str, into: memoryview) -> int:
        """Read an object as a stream, because some servers fail on ranges."""
        with self._explained():
            try:
                found = self._store.get(f"{folder}/{name}")
            except FileNotFoundError as error:
                if "NoSuchBucket" in str(error):
                    raise
                return -1
            at = 0
            for chunk in found.stream(min(len(into), 1 << 20)):
                taken = memoryview(chunk)[: len(into) - at]
                into[at : at + len(taken)] = taken
                if (at := at + len(taken)) == len(into):
                    break
            return at

    def put(self, folder: str, name: str, content: bytes | memoryview) -> None:
        """Write an object in one request; an unfinished upload in parts would stay unseen."""
        with self._explained():
            self._store.put(f"{folder}/{name}", bytes(content), use_multipart=False)

    def delete(self, folder: str, name: str) -> None:
        """Remove an object."""
        with self._explained(), suppress(FileNotFoundError):
            self._store.delete(f"{folder}/{name}")
