"""Reads text from files and pipes, plain or compressed, in any Unicode encoding."""

from __future__ import annotations

import bz2
import gzip
import io
import json
import lzma
import os
import select
import stat
import sys
import zlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import IO, Any, cast

from kvlane import limits
from kvlane.base.text.byte_sizes import format_bytes
from kvlane.errors import cause_in

STANDARD_INPUT = Path("-")
"""The name that stands for standard input."""

_PIPES = (Path("/dev/fd"), Path("/proc/self/fd"))
_HEAD_BYTES = 512
_BUFFER_BYTES = 1 << 20
_ZSTD_PIECE_BYTES = 512
"""Bytes unpacked at a time. Four may stand for 128 KiB, so these give at most 16 MiB."""
_TAR_MARK = slice(257, 262)


class UnreadableFileError(ValueError):
    """A file is no text, or is too long. The message names the cause and the remedy."""


def cause_of(error: Exception) -> str:
    """Return why a file cannot be read, for a message that has its own remedy."""
    return getattr(error, "strerror", None) or cause_in(error)


def open_text(path: Path, *, errors: str = "strict", most_bytes: int | None = None) -> IO[str]:
    """Open a file as decompressed, decoded text with universal newlines.

    gzip, zstd, bzip2 and xz are recognised by their first bytes. Opening or reading raises
    ``UnreadableFileError`` if the content is not text, or exceeds ``most_bytes`` packed or
    unpacked. Without that limit, read the text through ``RecordLines``.
    """
    if path == STANDARD_INPUT:
        source = cast(IO[bytes], sys.stdin.buffer)
    elif most_bytes is None:
        source = path.open("rb", buffering=0)
    else:
        source = _open_whole(path, most_bytes)
    head, stream = _begin(source, most_bytes)
    unpack = next((opened for magic, opened in _PACKED.items() if head.startswith(magic)), None)
    if unpack is not None:
        head, stream = _begin(unpack(stream), most_bytes)
    _reject_binary_formats(head)
    encoding = json.detect_encoding(head[:4])
    if encoding != "utf-8" and errors == "surrogateescape":
        errors = "replace"  # only bytes can be escaped
    return io.TextIOWrapper(stream, encoding, errors)


def title_of(path: Path) -> str:
    """A file's title in reports: its name, where it has one."""
    if path == STANDARD_INPUT:
        return "standard input"
    return "a pipe" if path.parent in _PIPES else path.name


def read_text(path: Path, most_bytes: int = limits.MAX_SETTINGS_FILE_BYTES) -> str:
    """Read a whole file like ``open_text``; a wrong encoding raises ``UnreadableFileError``."""
    with open_text(path, most_bytes=most_bytes) as text:
        try:
            return text.read()
        except UnicodeDecodeError as error:
            raise UnreadableFileError(
                f"not UTF-8 at byte {error.start}; save it as UTF-8"
            ) from error


def read_bytes(path: Path, most_bytes: int) -> bytes:
    """Read a whole file as it is; a longer one raises ``UnreadableFileError``."""
    with _Stream(b"", _open_whole(path, most_bytes), most_bytes) as stream:
        return stream.readall()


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


def _too_long(most_bytes: int) -> UnreadableFileError:
    return UnreadableFileError(f"it is longer than {format_bytes(most_bytes)}; name the right file")


def _open_whole(path: Path, most_bytes: int) -> IO[bytes]:
    """Open a file, unless its size exceeds the limit or it is a pipe that nobody writes to."""
    with ExitStack() as undo:
        file = undo.enter_context(open(path, "rb", buffering=0, opener=_open_at_once))
        about = os.fstat(file.fileno())
        if about.st_size > most_bytes:
            raise _too_long(most_bytes)
        head = _await_writer(file) if stat.S_ISFIFO(about.st_mode) else b""
        os.set_blocking(file.fileno(), True)
        undo.pop_all()
    return cast(IO[bytes], _Stream(head, file, None))


def _open_at_once(name: str, flags: int) -> int:
    return os.open(name, flags | os.O_NONBLOCK)


def _await_writer(pipe: IO[bytes]) -> bytes:
    """Wait until a pipe has had a writer, and return the bytes that were read to learn that."""
    poll = select.poll()
    poll.register(pipe, select.POLLIN)
    if poll.poll(1000 * limits.WRITER_WAIT_S):
        return b""
    if (head := pipe.read(1)) == b"":  # a writer that is silent gives None
        raise UnreadableFileError("it is a pipe that nobody writes to; name a file")
    return head or b""


class _Stream(io.RawIOBase):
    """A stream of the bytes that were read ahead, followed by the rest of their source."""

    def __init__(self, head: bytes, rest: IO[bytes], most_bytes: int | None) -> None:
        self._head = head
        self._rest = rest
        self._most_bytes = most_bytes
        self._read_bytes = 0

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._head[: len(buffer)] or _read(self._rest, len(buffer))
        self._head = self._head[len(data) :]
        self._read_bytes += len(data)
        if self._most_bytes is not None and self._read_bytes > self._most_bytes:
            raise _too_long(self._most_bytes)
        buffer[: len(data)] = data
        return len(data)

    def close(self) -> None:
        if not self.closed:
            self._rest.close()
        super().close()


def _begin(source: IO[bytes], most_bytes: int | None) -> tuple[bytes, io.BufferedReader]:
    """Return a stream's first bytes, and a reader that still starts at the beginning."""
    head = b""
    while len(head) < _HEAD_BYTES and (more := _read(source, _HEAD_BYTES - len(head))):
        head += more
    return head, io.BufferedReader(_Stream(head, source, most_bytes), _BUFFER_BYTES)


def _read(source: IO[bytes], size: int) -> bytes:
    try:
        return source.read(size) or b""
    except Exception as error:
        if (
            isinstance(error, (EOFError, gzip.BadGzipFile, zlib.error, lzma.LZMAError))
            or type(error).__name__ == "ZstdError"  # only zstd files import zstandard
            or (type(error) is OSError and not error.errno)  # bz2 has no error class
        ):
            problem = f"the compressed file is damaged or cut off ({error})"
            raise UnreadableFileError(f"{problem}; copy or download it again") from error
        raise


def _open_zstd(stream: IO[bytes]) -> IO[bytes]:
    import zstandard

    return cast(IO[bytes], _ZstdFrames(stream, zstandard.ZstdDecompressor().decompressobj))


class _ZstdFrames(io.RawIOBase):
    """A zstd reader that, unlike zstandard's own, detects a truncated frame."""

    def __init__(self, packed: IO[bytes], new_frame: Callable[[], Any]) -> None:
        self._packed = packed
        self._new_frame = new_frame
        self._frame: Any = None
        self._unpacked = memoryview(b"")

    def read(self, size: int = -1) -> bytes:
        """Read up to ``size`` bytes; raise ``EOFError`` if the last frame is truncated."""
        while not self._unpacked:
            packed = self._packed.read(_ZSTD_PIECE_BYTES)
            if not packed:
                if self._frame is not None:
                    raise EOFError("the last frame has no end")
                return b""
            self._unpack(packed)
        data, self._unpacked = self._unpacked[:size], self._unpacked[size:]
        return bytes(data)

    def _unpack(self, packed: bytes) -> None:
        parts = []
        while packed:
            self._frame = self._frame or self._new_frame()
            parts.append(self._frame.decompress(packed))
            packed = self._frame.unused_data if self._frame.eof else b""
            if self._frame.eof:
                self._frame = None
        self._unpacked = memoryview(b"".join(parts))

    def close(self) -> None:
        if not self.closed:
            self._packed.close()
        super().close()


_PACKED: dict[bytes, Callable[[IO[bytes]], IO[bytes]]] = {
    b"\x1f\x8b": lambda stream: cast(IO[bytes], gzip.GzipFile(fileobj=stream)),
    b"\x28\xb5\x2f\xfd": _open_zstd,
    b"\x50\x2a\x4d\x18": _open_zstd,  # pzstd begins with a skippable frame
    b"BZh": bz2.open,
    b"\xfd7zXZ\x00": lzma.open,
}
_NO_TEXT = {
    b"PK\x03\x04": "a ZIP archive or a workbook; unpack it, or export the sheet as CSV",
    b"7z\xbc\xaf": "a 7z archive; unpack it first",
    b"PAR1": (
        "a Parquet file; save it as JSON lines, such as by pandas: "
        "read_parquet(FILE).to_json(NEW, orient='records', lines=True)"
    ),
    b"ARROW1": "an Arrow file; save it as JSON lines",
    b"SQLite format 3": "a database of SQLite; export the table as JSON lines",
}


def _reject_binary_formats(head: bytes) -> None:
    for magic, what in _NO_TEXT.items():
        if head.startswith(magic):
            raise UnreadableFileError(f"this is {what}")
    if head[_TAR_MARK] == b"ustar":
        raise UnreadableFileError("this is a tar archive; unpack it, and name one of its files")
