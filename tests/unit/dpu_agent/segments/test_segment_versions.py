"""The log keeps tenants, persistence and stamps, and files of earlier versions open whole."""

from __future__ import annotations

import base64
import json
import lzma
import zlib
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from dpu_agent.segments import layout
from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.layout import EntryFlags
from dpu_agent.segments.requests import ItemStatus
from dpu_agent.segments.segment_log import SegmentLog
from kvlane.errors import StorageFormatError
from tests.support.storage.segment_blocks import Memory, append, delete, fetch, key_of

SEGMENT_BYTES, BLOCK_BYTES = 128 << 10, 8192


def opened(folder: Path, segments: int = 8) -> closing[SegmentLog]:
    sizes = segments * SEGMENT_BYTES, SEGMENT_BYTES, BLOCK_BYTES
    return closing(SegmentLog.open(SegmentLogConfig((folder,), *sizes)))


def put(log: SegmentLog, number: int, **fields: int) -> int:
    memory = Memory(BLOCK_BYTES)
    done = append(log, [replace(memory.record(number, 0, BLOCK_BYTES), **fields)])
    assert done.statuses == (ItemStatus.OK,)
    return done.locations[0]


def described(log: SegmentLog) -> dict[bytes, tuple[int, int]]:
    return {each.key: (each.tenant, each.flags) for each in log.records()}


def compact(log: SegmentLog) -> int:
    """Compact until nothing changes; return the number of freed segments."""
    freed = 0
    for _ in range(6):
        freed += log.compact_once(1 << 30).freed_segments
        log.moved()
    return freed


def stamps(log: SegmentLog) -> dict[bytes, int]:
    return {each.key: each.stamp for each in log.records()}


def unpack(version: int, folder: Path) -> None:
    old = json.loads(Path(__file__).with_name(f"segment_log_version_{version}.json").read_text())
    for name, lines in old["files"].items():
        (folder / name).write_bytes(lzma.decompress(base64.b64decode("".join(lines))))


def test_files_of_version_2_open_whole_and_take_stamps(tmp_path: Path) -> None:
    unpack(2, tmp_path)
    blocks = {bytes([n]) * 32: bytes([n]) * 100 * n for n in range(7, 31)}
    expected = {key: (key[0], EntryFlags.PERSISTENT * (key[0] in (8, 9))) for key in blocks}
    with opened(tmp_path) as log:
        assert (described(log), stamps(log)) == (expected, dict.fromkeys(blocks, 0))
        log.wait(log.restamp([bytes([8]) * 32], [5]))
        assert compact(log) > 0
    with opened(tmp_path) as log:
        assert {k.key: fetch(log, k.location, BLOCK_BYTES)[1] for k in log.records()} == blocks
        assert described(log) == expected
        assert stamps(log) == dict.fromkeys(blocks, 0) | {bytes([8]) * 32: 5}


def test_files_of_version_1_open_whole_and_take_new_records(tmp_path: Path) -> None:
    unpack(1, tmp_path)
    blocks = {bytes([n]) * 32: bytes([77 if n == 7 else n]) * 100 * n for n in range(7, 31)}
    with opened(tmp_path) as log:
        assert {k.key: fetch(log, k.location, BLOCK_BYTES)[1] for k in log.records()} == blocks
        put(log, 1, tenant=5)
        log.wait(log.mark([bytes([8]) * 32]))
        assert compact(log) > 0
    expected = dict.fromkeys(blocks, (0, EntryFlags.UNSURE))
    expected |= {key_of(1): (5, 0), bytes([8]) * 32: (0, EntryFlags.PERSISTENT)}
    with opened(tmp_path) as log:
        assert described(log) == expected
        found = {k.key: fetch(log, k.location, BLOCK_BYTES)[1] for k in log.records()}
        assert found.items() >= blocks.items()
    assert json.loads((tmp_path / "manifest.json").read_text())["format"] == 2


@pytest.mark.slow
@pytest.mark.parametrize("dying", [range(1, 9), range(9, 36), range(1, 36)], ids=str)
def test_tenants_and_marks_outlive_the_compaction_of_any_segment(
    tmp_path: Path, dying: range
) -> None:
    """Block 0 lies in the first segment, and its mark two segments later."""
    with opened(tmp_path) as log:
        places = [put(log, n, tenant=(1 << 64) - 1 - n) for n in range(24)]
        assert log.wait(log.mark([key_of(0), key_of(99)])).statuses == (0, ItemStatus.NOT_FOUND)
        places += [put(log, n) for n in range(24, 36)]
        put(log, 36, flags=EntryFlags.PERSISTENT)
        delete(log, [places[n] for n in dying])
        before = described(log)
        assert compact(log) > 0
    with opened(tmp_path) as log:
        assert described(log) == before
    assert [key for key in before if before[key][1]] == [key_of(0), key_of(36)]


@pytest.mark.slow
@pytest.mark.parametrize("dying", [range(1, 9), range(9, 36), range(1, 36)], ids=str)
def test_the_highest_stamp_outlives_the_compaction_of_any_segment(
    tmp_path: Path, dying: range
) -> None:
    with opened(tmp_path) as log:
        places = [put(log, n, stamp=100 + n) for n in range(24)]
        log.wait(log.restamp([key_of(0)] * 3, [300, 500, 400]))
        log.wait(log.mark([key_of(0)]))
        places += [put(log, n, stamp=100 + n) for n in range(24, 37)]
        log.wait(log.restamp([key_of(0), key_of(36)], [200, 1]))
        delete(log, [places[n] for n in dying])
        assert compact(log) > 0
    with opened(tmp_path) as log:
        expected = {key_of(n): 100 + n for n in range(37) if n not in dying}
        assert stamps(log) == expected | {key_of(0): 500}
        assert described(log)[key_of(0)] == (0, EntryFlags.PERSISTENT)


def test_a_mark_ends_with_its_record(tmp_path: Path) -> None:
    with opened(tmp_path) as log:
        place = put(log, 1)
        log.wait(log.mark([key_of(1)]))
        log.wait(log.restamp([key_of(1)], [7]))
        delete(log, [place])
        put(log, 1)
    with opened(tmp_path) as log:
        assert (described(log), stamps(log)) == ({key_of(1): (0, 0)}, {key_of(1): 0})


def test_entries_that_only_a_newer_release_knows_are_refused() -> None:
    place, entries = layout.BatchPlace(bytes(16), 1, 8192, 0, 1 << 20, 0), np.zeros(1, layout.ENTRY)
    entries["kind"] = 9
    with pytest.raises(StorageFormatError, match="newer kvlane"):
        layout.parse_batch(layout.emit_header(place, entries, 0), place)


def test_a_segment_with_stripes_is_refused() -> None:
    page = bytearray(layout.Superblock(layout.SegmentState.OPEN, 1 << 20, bytes(16), 1, 1).emit())
    page[56] = 4
    page[124:128] = zlib.crc32(page[:124]).to_bytes(4, "little")
    with pytest.raises(StorageFormatError, match="stripes"):
        layout.current_superblock(bytes(page))
