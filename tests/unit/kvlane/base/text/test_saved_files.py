"""Compressed and encoded text files are read; binary files get a clear error."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import os
import sys
import tarfile
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
import zstandard

from kvlane.base.text.saved_files import UnreadableFileError, open_text, read_text

TEXT = "first: ä\nsecond: 中文\n" * 300
PACKERS: dict[str, Callable[[bytes], bytes]] = {
    "plain": bytes,
    "gzip": gzip.compress,
    "gzip in parts": lambda data: gzip.compress(data[:99]) + gzip.compress(data[99:]),
    "zstd": zstandard.compress,
    "zstd in parts": lambda data: zstandard.compress(data[:99]) + zstandard.compress(data[99:]),
    "bzip2": bz2.compress,
    "xz": lzma.compress,
}


@pytest.mark.parametrize("packer", PACKERS)
def test_a_packed_file_has_the_text_that_was_packed(tmp_path: Path, packer: str) -> None:
    path = tmp_path / "named.anything"
    path.write_bytes(PACKERS[packer](TEXT.encode()))
    assert read_text(path) == TEXT


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32-be"])
@pytest.mark.parametrize("line_end", ["\n", "\r\n", "\r"])
def test_encodings_and_line_ends_make_no_difference(
    tmp_path: Path, encoding: str, line_end: str
) -> None:
    path = tmp_path / "file"
    path.write_bytes(TEXT.replace("\n", line_end).encode(encoding))
    assert read_text(path) == TEXT


def test_a_pipe_is_read_once_and_in_small_pieces(tmp_path: Path) -> None:
    path = tmp_path / "pipe"
    os.mkfifo(path)
    packed = gzip.compress(TEXT.encode())

    def write() -> None:
        with path.open("wb", buffering=0) as pipe:
            for at in range(len(packed)):
                pipe.write(packed[at : at + 1])

    writer = threading.Thread(target=write)
    writer.start()
    assert read_text(path) == TEXT
    writer.join()


def test_a_dash_is_standard_input(monkeypatch: pytest.MonkeyPatch) -> None:
    given = io.TextIOWrapper(io.BytesIO(gzip.compress(TEXT.encode())))
    monkeypatch.setattr(sys, "stdin", given)
    assert read_text(Path("-")) == TEXT


@pytest.mark.parametrize("packer", ["gzip", "zstd", "bzip2", "xz"])
def test_a_packed_file_that_is_cut_off_is_named_so(tmp_path: Path, packer: str) -> None:
    path = tmp_path / "file"
    path.write_bytes(PACKERS[packer](os.urandom(9000).hex().encode())[:5000])
    with pytest.raises(UnreadableFileError, match="damaged or cut off"):
        read_text(path)


@pytest.mark.parametrize(
    ("head", "says"),
    [
        (b"PK\x03\x04....", "ZIP archive or a workbook"),
        (b"PAR1....", "Parquet file; save it as JSON lines"),
        (gzip.compress(b"PAR1....", mtime=0), "Parquet file"),
    ],
)
def test_what_is_no_text_is_named(tmp_path: Path, head: bytes, says: str) -> None:
    path = tmp_path / "file"
    path.write_bytes(head)
    with pytest.raises(UnreadableFileError, match=says):
        read_text(path)


def test_an_archive_is_named(tmp_path: Path) -> None:
    (tmp_path / "trace.jsonl").write_text(TEXT)
    with tarfile.open(tmp_path / "trace.tar.gz", "w:gz") as archive:
        archive.add(tmp_path / "trace.jsonl")
    with pytest.raises(UnreadableFileError, match="tar archive"):
        read_text(tmp_path / "trace.tar.gz")


def test_bytes_of_other_encodings_are_refused_or_kept(tmp_path: Path) -> None:
    path = tmp_path / "file"
    path.write_bytes("model: Müller".encode("latin-1"))
    with pytest.raises(UnreadableFileError, match="not UTF-8 at byte 8"):
        read_text(path)
    with open_text(path, errors="surrogateescape") as text:
        assert text.read() == "model: M\udcfcller"
