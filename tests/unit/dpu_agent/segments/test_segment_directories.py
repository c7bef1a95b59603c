"""The directories of a segment log: locking, joining, and refusal of foreign ones."""

from __future__ import annotations

import errno
import fcntl
import os
from pathlib import Path

import pytest

from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.direct_file import SegmentFile
from dpu_agent.segments.layout import SegmentState, Superblock
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.segments.volume import DirectoryVolume, Manifest
from kvlane.errors import ConfigError, StorageError, StorageFormatError
from tests.support.storage.segment_blocks import (
    contents,
)
from tests.support.storage.segment_logs import (
    BLOCK_BYTES,
    SEGMENT_BYTES,
    append_one,
    config_for,
)


def test_a_second_process_is_refused(tmp_path: Path) -> None:
    config = config_for(tmp_path)
    log = SegmentLog.open(config)
    with pytest.raises(StorageError, match=rf"in use by another process \({os.getpid()}\)"):
        SegmentLog.open(config)
    log.close()
    SegmentLog.open(config).close()
    fd = os.open(tmp_path / "lock", os.O_RDWR)
    fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    os.close(fd)


def test_a_directory_that_is_not_there_is_named(tmp_path: Path) -> None:
    config = config_for(tmp_path / "a", tmp_path / "b")
    (tmp_path / "b").rmdir()
    with pytest.raises(ConfigError, match=r"/b: not a directory .* mount its device"):
        SegmentLog.open(config)
    # The directories that were already locked are unlocked again.
    SegmentLog.open(config_for(tmp_path / "a")).close()


def test_a_directory_whose_device_is_not_mounted_is_noticed(tmp_path: Path) -> None:
    a, b, c = (tmp_path / name for name in "abc")
    SegmentLog.open(config_for(a, b)).close()
    b.rename(tmp_path / "elsewhere")
    with pytest.raises(ConfigError, match=r"2 directories and only 1 .*empty: .*/b"):
        SegmentLog.open(config_for(a, b))
    (b / "lock").unlink()
    b.rmdir()
    (tmp_path / "elsewhere").rename(b)
    with pytest.raises(ConfigError, match="mount and name all"):
        SegmentLog.open(config_for(a))
    SegmentLog.open(config_for(a, b, c)).close()


class ClumsyVolume(DirectoryVolume):
    """Stops the agent at some point while it prepares the directories of one log."""

    steps_left = 0

    def write_manifest(self, manifest: Manifest) -> None:
        self._step()
        super().write_manifest(manifest)

    def create_segment(self, number: int, nbytes: int) -> SegmentFile:
        self._step()
        return super().create_segment(number, nbytes)

    @classmethod
    def _step(cls) -> None:
        if not cls.steps_left:
            raise OSError(errno.EIO, "the end")
        cls.steps_left -= 1


@pytest.mark.slow
@pytest.mark.parametrize("before", ["", "ab"])
def test_directories_that_did_not_come_to_join_are_not_missed(tmp_path: Path, before: str) -> None:
    """Wherever it stopped: the log opens as it was, and with the new ones."""
    for steps in range(9):
        folder = tmp_path / str(steps)
        folder.mkdir()
        old, every = ([folder / name for name in names] for names in (before, "abcd"))
        wanted = {}
        if old:
            log = SegmentLog.open(config_for(*old))
            append_one(log, 100)
            log.close()
            wanted = {1: 1}
        ClumsyVolume.steps_left = steps
        try:
            SegmentLog.open(config_for(*every), ClumsyVolume).close()
        except StorageError:
            assert steps < 8
        else:
            return
        for some in (old, every[:3], every) if old else (every,):
            log = SegmentLog.open(config_for(*some))
            assert contents(log, BLOCK_BYTES) == wanted
            log.close()
    raise AssertionError("it never opened")


def test_a_directory_that_cannot_join_changes_nothing(tmp_path: Path) -> None:
    a, b = tmp_path / "a", tmp_path / "b"
    SegmentLog.open(config_for(a)).close()
    b.mkdir()
    (b / "segment-000000").write_bytes(b"")
    with pytest.raises(StorageFormatError, match="segments and no manifest"):
        SegmentLog.open(config_for(a, b))
    SegmentLog.open(config_for(a)).close()
    (b / "segment-000000").unlink()
    SegmentLog.open(config_for(a, b)).close()


def test_directories_of_two_logs_are_not_mixed(tmp_path: Path) -> None:
    a, b = tmp_path / "a", tmp_path / "b"
    SegmentLog.open(config_for(a)).close()
    SegmentLog.open(config_for(b)).close()
    with pytest.raises(ConfigError, match="different logs"):
        SegmentLog.open(config_for(a, b))


def newer_superblock() -> bytes:
    page = bytearray(Superblock(SegmentState.OPEN, SEGMENT_BYTES, bytes(16), 1, 1).emit())
    page[4] = 5
    return bytes(page)


@pytest.mark.parametrize(
    ("name", "data", "text"),
    [
        ("segment-000009", b"\x7fELF" * 4096, "segment 9 is no segment of a kvlane log"),
        ("segment-000009", newer_superblock() * 2, "segment 9 has format 5"),
        ("segment-000009", b"short", "too short"),
        (
            "segment-000009",
            Superblock(SegmentState.OPEN, SEGMENT_BYTES, bytes(16), 1, 1).emit() * 2,
            "belongs to another log",
        ),
        ("manifest.json", b"{]", "not a manifest"),
        ("manifest.json", b'{"log_id": "00", "directories": 1}', "not a manifest"),
        (
            "manifest.json",
            b'{"log_id": "%s", "directories": 1, "format": 9}' % (b"00" * 16),
            "format 9",
        ),
    ],
)
def test_foreign_and_newer_files_are_refused(
    tmp_path: Path, name: str, data: bytes, text: str
) -> None:
    config = config_for(tmp_path)
    SegmentLog.open(config).close()
    (tmp_path / name).write_bytes(data)
    with pytest.raises(StorageFormatError, match=text):
        SegmentLog.open(config)


def test_another_segment_size_is_refused(tmp_path: Path) -> None:
    log = SegmentLog.open(config_for(tmp_path))
    append_one(log, 10)
    log.close()
    other = SegmentLogConfig((tmp_path,), 8 << 20, 1 << 20, BLOCK_BYTES)
    with pytest.raises(StorageFormatError, match=f"segment_bytes {SEGMENT_BYTES}; set that"):
        SegmentLog.open(other)
