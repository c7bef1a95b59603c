"""Reads text in UTF-8 from files and pipes, within limits."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import os
import select
import sys
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Any, cast

from kvlane import limits
from kvlane.base.text.byte_sizes import format_bytes
from kvlane.errors import cause_in

STANDARD_INPUT = Path("-")
"""The name that stands for standard input."""
NOT_UTF_8 = (
    "not UTF-8; save it as text in UTF-8, or unpack it. "
    "A compressed file's name must end in .gz, .zst, .xz or .bz2"
)

_FASTEST_LEVELS = {
    ".gz": {"compresslevel": 1},
    ".bz2": {"compresslevel": 1},
    ".xz": {"preset": 0},
    ".zst": {"level": 1},
}
_PIPES = (Path("/dev/fd"), Path("/proc/self/fd"))


class UnreadableFileError(ValueError):
    """A file is no text, is too long or has no writer. The message names cause and remedy."""


def cause_of(error: Exception) -> str:
    """Return why a file cannot be read, for a message that has its own remedy."""
    return getattr(error, "strerror", None) or cause_in(error)


def open_binary(path: Path) -> IO[bytes]:
    """Open a file for reading. A named pipe that gets no writer raises ``UnreadableFileError``."""
    file = open(path, "rb", opener=lambda name, flags: os.open(name, flags | os.O_NONBLOCK))  # noqa: SIM115
    os.set_blocking(file.fileno(), True)
    poll = select.poll()
    poll.register(file, select.POLLIN)
    # peek waits for a slow writer, and returns at once if there is none.
    if not poll.poll(1000 * limits.WRITER_WAIT_S) and not file.peek(1):
        file.close()
        raise UnreadableFileError("it is a pipe that nobody writes to; name a file")
    return file


@contextmanager
def open_text(path: Path, *, errors: str = "strict") -> Iterator[IO[str]]:
    """Open a file of any length, whose suffix chooses a decompressor. Read it by ``RecordLines``.

    ``UnreadableFileError`` leaves the block if the file is damaged, cut off or not UTF-8.
    """
    unpack, damage = _decompressor(path.suffix.lower())
    try:
        binary = sys.stdin.buffer if path == STANDARD_INPUT else open_binary(path)
        with binary, io.TextIOWrapper(unpack(binary), "utf-8-sig", errors) as text:
            yield text
    except UnicodeDecodeError as error:
        raise UnreadableFileError(NOT_UTF_8) from error
    except damage as error:
        if getattr(error, "errno", None):
            raise
        raise UnreadableFileError(
            f"the file is damaged or cut off, or is no {path.suffix} file ({error}); "
            f"copy it again, or correct its name"
        ) from error


def _decompressor(suffix: str) -> tuple[Callable[..., Any], tuple[type[Exception], ...]]:
    """Return the function that unpacks such a file, and its errors for damaged content."""
    match suffix:
        case ".gz":
            return gzip.open, (EOFError, gzip.BadGzipFile, zlib.error)
        case ".bz2":
            return bz2.open, (EOFError, OSError)
        case ".xz":
            return lzma.open, (EOFError, lzma.LZMAError)
        case ".zst":  # zstandard's reader takes a cut file for a whole one
            if sys.version_info >= (3, 14):
                from compression import zstd
            else:
                from backports import zstd
            return zstd.open, (EOFError, zstd.ZstdError)
    return lambda file: file, ()


def title_of(path: Path) -> str:
    """A file's title in reports: its name, where it has one."""
    if path == STANDARD_INPUT:
        return "standard input"
    return "a pipe" if path.parent in _PIPES else path.name


def create_file(path: Path) -> IO[bytes]:
    """Create a file whose suffix chooses a compressor, so that ``open_text`` reads it."""
    suffix = path.suffix.lower()
    if suffix not in _FASTEST_LEVELS:
        return path.open("xb")
    open_packed, _ = _decompressor(suffix)  # these functions write too
    return cast(IO[bytes], open_packed(path, "xb", **_FASTEST_LEVELS[suffix]))


def read_text(path: Path, most_bytes: int = limits.MAX_SETTINGS_FILE_BYTES) -> str:
    """Read a whole file with universal newlines, or raise ``UnreadableFileError``."""
    if path == STANDARD_INPUT:
        content = _read_all(sys.stdin.buffer, most_bytes)
    else:
        content = read_bytes(path, most_bytes)
    try:
        text = io.TextIOWrapper(io.BytesIO(content), "utf-8-sig").read()
    except UnicodeDecodeError as error:
        raise UnreadableFileError(f"not UTF-8 at byte {error.start}; save it as UTF-8") from error
    if "\0" in text:  # UTF-16 without a byte order mark decodes without an error
        raise UnreadableFileError(f"not UTF-8 at byte {content.index(0)}; save it as UTF-8")
    return text


def read_bytes(path: Path, most_bytes: int) -> bytes:
    """Read a whole file as it is; a longer one raises ``UnreadableFileError``."""
    with open_binary(path) as file:
        return _read_all(file, most_bytes)


def _read_all(file: IO[bytes], most_bytes: int) -> bytes:
    content = file.read(most_bytes + 1)
    if len(content) > most_bytes:
        limit = format_bytes(most_bytes)
        raise UnreadableFileError(f"it is longer than {limit}; name the right file")
    return content


class RecordLines(Iterator[str]):
    """The lines of a streamed text. A record that is too long raises ``UnreadableFileError``."""

    def __init__(self, text: IO[str]) -> None:
        self._text = text
        self.end_record()

    def end_record(self) -> None:
        """Begin to count the next record."""
        self._left_chars = limits.MAX_RECORD_CHARS

    def __next__(self) -> str:
        if line := self._counted(self._text.readline(self._left_chars + 1)):
            return line
        raise StopIteration

    def rest(self) -> str:
        """Read all that is left, as a part of the present record."""
        return self._counted(self._text.read(self._left_chars + 1))

    def _counted(self, text: str) -> str:
        self._left_chars -= len(text)
        if self._left_chars < 0:
            raise UnreadableFileError(
                f"a record is longer than {limits.MAX_RECORD_CHARS:,} characters; "
                f"name a file with one record on each line"
            )
        return text
