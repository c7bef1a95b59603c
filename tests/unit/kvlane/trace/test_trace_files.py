"""Several files are one trace, whose blocks are shared only where their ids allow it."""

import json

import pytest

from kvlane.errors import TraceFormatError
from kvlane.trace import TraceReader, files

TURN = {"t": 0, "in": 64, "hash_ids": [1]}


def reader_of(folder, *contents):
    for number, records in enumerate(contents):
        (folder / f"{number}.jsonl").write_text("\n".join(map(json.dumps, records)))
    return TraceReader(folder, blocks_suffice=True)


@pytest.mark.parametrize(
    ("record", "is_shared"),
    [
        ({"hash_ids": [0]}, False),
        ({"chat_id": 1, "parent_chat_id": -1, "hash_ids": [1]}, False),
        ({"id": "a", "hash_id_scope": "local", "requests": [TURN]}, False),
        ({"id": "a", "hash_id_scope": "global", "requests": [TURN]}, True),
        ({"chunk_hashes": ["0x1f"]}, True),
        ({"hash_ids": [1 << 60]}, True),
    ],
)
def test_files_share_hashes_and_global_ids_but_no_numbers(tmp_path, record, is_shared):
    first, second, again = reader_of(tmp_path, [record], [record, record])
    assert (first.block_ids == second.block_ids) == is_shared
    assert second.block_ids == again.block_ids


@pytest.mark.parametrize(
    "written", [lambda s: 1000 * s, lambda s: 1_790_000_000 + s, "2026-01-01T00:00:0{}Z".format]
)
def test_requests_of_all_files_come_in_the_order_of_their_times(tmp_path, written):
    contents = [[{"timestamp": written(s), "hash_ids": [s]} for s in f] for f in ((2, 5), (0, 3))]
    reader = reader_of(tmp_path, *contents)
    assert [each.timestamp_ms for each in reader] == [0, 2000, 3000, 5000]
    assert "join them with cat" in reader.remarks()[0]


def test_a_session_does_not_continue_in_another_file(tmp_path):
    turn = {"session_id": 1, "delay": 5, "hash_ids": [1]}
    assert [len(each.block_ids) for each in reader_of(tmp_path, [turn], [turn])] == [1, 1]


def test_a_folder_is_read_once_and_without_its_other_files(tmp_path):
    for name in "README.md", "._0.jsonl":
        (tmp_path / name).write_text("no trace")
    with pytest.raises(TraceFormatError, match="no file in this folder"):
        TraceReader(tmp_path)
    (file := tmp_path / "0.jsonl").write_text(json.dumps(TURN))
    assert len(list(TraceReader(tmp_path, file))) == 1


def test_files_with_different_blocks_are_refused(tmp_path):
    with pytest.raises(TraceFormatError, match=r"1\.jsonl:1: its blocks have 64 tokens"):
        list(reader_of(tmp_path, [TURN | {"block_size": 16}], [TURN | {"block_size": 64}]))


def test_the_number_of_files_is_limited(tmp_path, monkeypatch):
    monkeypatch.setattr(files, "MAX_TRACE_FILES", 2)
    assert len(list(reader_of(tmp_path, [TURN], [TURN]))) == 2
    with pytest.raises(TraceFormatError, match="more than 2 files"):
        reader_of(tmp_path, [TURN], [TURN], [TURN])


@pytest.mark.parametrize(("start", "name"), [(b"PAR1\x15\xff", "Parquet"), (b"ARROW1\0", "Arrow")])
def test_a_binary_table_is_refused_by_the_name_of_its_format(tmp_path, start, name):
    (tmp_path / "train.parquet").write_bytes(start)
    with pytest.raises(TraceFormatError, match=f"in the {name} format.*convert it"):
        list(TraceReader(tmp_path))
