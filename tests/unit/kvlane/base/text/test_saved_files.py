"""Text is read as UTF-8, a suffix chooses the decompressor, and all else gets a clear error."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import os
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path

import pytest
import zstandard

from kvlane import limits
from kvlane.base.text.saved_files import UnreadableFileError, open_text, read_text
from tests.support.waiting import is_readable, wait_until

TEXT = "first: ä\nsecond: 中文\n" * 300
PACKERS: dict[str, Callable[[bytes], bytes]] = {
    ".gz": gzip.compress,
    ".GZ": gzip.compress,
    ".zst": zstandard.compress,
    ".bz2": bz2.compress,
    ".xz": lzma.compress,
}


def streamed(path: Path) -> str:
    with open_text(path) as text:
        return text.read()


both_readers = pytest.mark.parametrize("read", [read_text, streamed])


@pytest.mark.parametrize("suffix", PACKERS)
def test_a_compressed_file_may_have_several_parts(tmp_path: Path, suffix: str) -> None:
    pack, data = PACKERS[suffix], TEXT.encode()
    (path := tmp_path / f"file{suffix}").write_bytes(pack(data[:99]) + pack(data[99:]))
    assert streamed(path) == TEXT


@pytest.mark.parametrize("suffix", PACKERS)
def test_a_compressed_file_that_is_cut_anywhere_is_an_error(tmp_path: Path, suffix: str) -> None:
    path, packed = tmp_path / f"file{suffix}", PACKERS[suffix](TEXT.encode())
    for nbytes in range(1, len(packed)):
        path.write_bytes(packed[:nbytes])
        with pytest.raises(UnreadableFileError, match="damaged or cut off"):
            streamed(path)


@pytest.mark.parametrize("suffix", PACKERS)
def test_a_wrong_suffix_is_named(tmp_path: Path, suffix: str) -> None:
    (path := tmp_path / f"file{suffix}").write_text(TEXT)
    with pytest.raises(UnreadableFileError, match=f"is no {suffix} file"):
        streamed(path)
    (path := tmp_path / "file").write_bytes(PACKERS[suffix](TEXT.encode()))
    with pytest.raises(UnreadableFileError, match="name must end in"):
        streamed(path)


@pytest.mark.parametrize("suffix", PACKERS)
def test_a_missing_file_is_not_called_damaged(tmp_path: Path, suffix: str) -> None:
    with pytest.raises(FileNotFoundError):
        streamed(tmp_path / f"file{suffix}")


@both_readers
@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_byte_order_marks_and_line_ends_make_no_difference(
    tmp_path: Path, read: Callable[[Path], str], encoding: str, line_end: str
) -> None:
    (path := tmp_path / "file").write_bytes(TEXT.replace("\n", line_end).encode(encoding))
    assert read(path) == TEXT


@pytest.mark.parametrize(
    ("text", "encoding", "byte"),
    [("a: Müller", "latin-1", 4), ("a: 1", "utf-16", 0), ("a: 1", "utf-16-le", 1)],
)
def test_another_encoding_is_named(tmp_path: Path, text: str, encoding: str, byte: int) -> None:
    (path := tmp_path / "file").write_text(text, encoding)
    with pytest.raises(UnreadableFileError, match=f"not UTF-8 at byte {byte}; save it as UTF-8"):
        read_text(path)


@both_readers
def test_a_pipe_may_bring_small_pieces(tmp_path: Path, read: Callable[[Path], str]) -> None:
    os.mkfifo(path := tmp_path / "pipe")

    def write() -> None:
        with path.open("wb", buffering=0) as pipe:
            for byte in TEXT.encode("utf-8-sig"):
                pipe.write(bytes([byte]))

    writer = threading.Thread(target=write)
    writer.start()
    assert read(path) == TEXT
    writer.join()


@both_readers
def test_a_pipe_waits_for_a_writer_that_is_silent_beyond_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, read: Callable[[Path], str]
) -> None:
    monkeypatch.setattr(limits, "WRITER_WAIT_S", 0)
    os.mkfifo(path := tmp_path / "pipe")
    with ThreadPoolExecutor(1) as pool:
        with path.open("r+b", buffering=0) as pipe:
            reading = pool.submit(read, path)
            assert not wait([reading], timeout=0.05).done
            pipe.write(b"late")
            wait_until(lambda: not is_readable(pipe))
        assert reading.result() == "late"


@both_readers
def test_a_dash_is_standard_input(
    monkeypatch: pytest.MonkeyPatch, read: Callable[[Path], str]
) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(TEXT.encode())))
    assert read(Path("-")) == TEXT
