"""A target of backups in an S3 bucket, which only the agent's settings configure."""

from __future__ import annotations

import configparser
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import lru_cache, partial
from importlib.util import find_spec
from pathlib import Path
from typing import Any, NamedTuple

from cryptography.hazmat.primitives.serialization import Encoding

from dpu_agent.config import BackupConfig
from kvlane.base.text.saved_files import UnreadableFileError, read_text
from kvlane.control.tls.chain import certificates_in
from kvlane.errors import ConfigError, StorageError
from kvlane.limits import BACKUP_LISTING_PAGE

RETRY_S = 60.0
_FIRST_PAUSE_S, _LONGEST_PAUSE_S = 0.5, 8.0
_CLIENT = {"allow_http": True, "connect_timeout": "5s", "timeout": "60s"}
_QUICK_RETRIES = {"max_retries": 4, "retry_timeout": timedelta(seconds=15)}
"""The client's own, which take about a second. They do not cover a body that breaks off."""
_BUSY = r"code:? (429|50[0234])|SlowDown"
_SILENT = r"error sending|connect|timed? ?out|response body"
_REMEDIES = {
    r"code:? 40[13]|AccessDenied|Signature|InvalidAccessKey|(Expired|Invalid)Token|privileges": (
        "check the keys in backup.s3_key_file, and their permissions"
    ),
    r"NoSuchBucket|code:? 404": "create the bucket, or correct its name",
    _BUSY: "the server is busy or failing; try again later, or set backup.bytes_per_s",
    _SILENT: "the server does not answer; check backup.s3_endpoint",
    r"": "check the server and its room",
}
_UNTRUSTED = "InvalidCertificate"
_MOST_TOLD = 300
_MOST_PEM_BYTES = 1 << 20
_KEY_NAMES = "aws_access_key_id", "aws_secret_access_key", "aws_session_token"
_ENVIRONMENT_LOCK = threading.Lock()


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


def read_authorities(name: str) -> str:
    """Return the certificates of ``backup.s3_ca_file``, or "" without the setting."""
    if not name:
        return ""
    try:
        if not (path := Path(name)).is_file() or path.stat().st_size > _MOST_PEM_BYTES:
            raise UnreadableFileError(f"it is no file of up to {_MOST_PEM_BYTES >> 20} MiB")
        certificates = certificates_in(path.read_bytes(), path)
    except (OSError, UnreadableFileError) as error:
        cause = getattr(error, "strerror", None) or error
        raise ConfigError(
            f"{name} has no readable certificate ({cause}); set backup.s3_ca_file to a PEM file"
        ) from None
    return "".join(each.public_bytes(Encoding.PEM).decode() for each in certificates)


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
def _s3_client(url: str, endpoint: str, region: str, keys: S3Keys, authorities: str) -> Any:
    """Return a client that only these arguments configure.

    Clients are kept, because a process with threads should seldom change its environment.
    """
    from obstore.store import S3Store

    bucket, _, prefix = url.removeprefix("s3://").partition("/")
    options: dict[str, Any] = {"access_key_id": keys.access, "secret_access_key": keys.secret}
    trusted = {"root_certificate": authorities} if authorities else {}
    options |= {"client_options": _CLIENT | trusted, "retry_config": _QUICK_RETRIES}
    if endpoint:
        options["endpoint"] = endpoint
    if keys.session_token:
        options["session_token"] = keys.session_token
    with _without_aws_variables():
        return S3Store(bucket, prefix=prefix.strip("/") or None, region=region, **options)


class BucketTarget:
    """Always has keys, so the client never asks a cloud's metadata service for some."""

    def __init__(
        self,
        url: str,
        config: BackupConfig,
        clock_s: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], object] = time.sleep,
    ) -> None:
        if find_spec("obstore") is None:
            raise ConfigError(f"{url} needs obstore; pip install 'kvlane[s3]'")
        self.url, self._clock_s, self._sleep = url, clock_s, sleep
        self._has_answered = False
        trust = read_s3_keys(config.s3_key_file), read_authorities(config.s3_ca_file)
        try:
            self._store = _s3_client(url, config.s3_endpoint, config.s3_region, *trust)
        except Exception as error:  # obstore's errors have several roots
            raise self._explained(error) from None

    def list(self, folder: str) -> dict[str, int]:
        """Return the size of each object by name."""
        return {name: nbytes for page in self.pages(folder) for name, nbytes in page.items()}

    def pages(self, folder: str) -> Iterator[dict[str, int]]:
        """Yield the same in pages. After a failure, the listing goes on behind its last name."""
        stream, last = None, None

        def next_page() -> Any:
            nonlocal stream
            if (going := stream) is None:
                going = self._store.list(folder, offset=last, chunk_size=BACKUP_LISTING_PAGE)
            stream = None
            page = next(going, None)
            stream = going
            return page

        while page := self._retried(next_page):
            last = page[-1]["path"]
            yield {each["path"].removeprefix(f"{folder}/"): each["size"] for each in page}

    def read(self, folder: str, name: str, into: memoryview) -> int:
        """Read an object as a stream, because some servers fail on ranges."""
        return self._retried(partial(self._read, f"{folder}/{name}", into))

    def put(self, folder: str, name: str, content: bytes | memoryview) -> None:
        """Write an object in one request; an unfinished upload in parts would stay unseen."""
        self._retried(
            partial(self._store.put, f"{folder}/{name}", bytes(content), use_multipart=False)
        )

    def delete(self, folder: str, name: str) -> None:
        """Remove an object."""
        self._retried(partial(self._delete, f"{folder}/{name}"))

    def _read(self, path: str, into: memoryview) -> int:
        try:
            found = self._store.get(path)
        except FileNotFoundError as error:
            if "NoSuchBucket" in str(error):
                raise
            return -1
        at = 0
        for chunk in found.stream(min(len(into), 1 << 20)):
            taken = memoryview(chunk)[: len(into) - at]
            into[at : at + len(taken)] = taken
            at += len(taken)
            if at == len(into):
                break
        return at

    def _delete(self, path: str) -> None:
        with suppress(FileNotFoundError):
            self._store.delete(path)

    def _retried[T](self, request: Callable[[], T]) -> T:
        """Repeat a request for ``RETRY_S`` while the server is busy, or has fallen silent.

        A server that has never answered is given up at once, because its address may be wrong.
        """
        until_s, pause_s = self._clock_s() + RETRY_S, _FIRST_PAUSE_S
        while True:
            try:
                answer = request()
            except Exception as error:
                passing = (_BUSY, _SILENT) if self._has_answered else (_BUSY,)
                if self._clock_s() >= until_s or _kind_of(error) not in passing:
                    raise self._explained(error) from None
            else:
                self._has_answered = True
                return answer
            self._sleep(pause_s)
            pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)

    def _explained(self, error: Exception) -> StorageError:
        if _UNTRUSTED in str(error):
            return StorageError(
                f"the certificate of the target {self.url} is not trusted; check its name and "
                f"its end, and name a private authority in backup.s3_ca_file"
            )
        text = _text_of(error)
        remedy = _REMEDIES[_kind_of(error)]
        code = re.search(r"<Code>(\w+)</Code>", text)
        cause = code[1] if code else text[-_MOST_TOLD:]
        return StorageError(f"the target {self.url} fails ({cause}); {remedy}")


def _kind_of(error: Exception) -> str:
    """Return the first pattern of ``_REMEDIES`` that fits."""
    return next(words for words in _REMEDIES if re.search(words, _text_of(error), re.I))


def _text_of(error: Exception) -> str:
    return " ".join(str(error).partition("Debug source")[0].split())
