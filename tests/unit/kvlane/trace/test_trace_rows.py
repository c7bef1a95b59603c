"""One trace, saved in all the ways in which people and their programs save it: one result."""

from __future__ import annotations

import csv
import gzip
import io
import json
import struct
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import zstandard

from kvlane.errors import TraceFormatError
from kvlane.trace import Request, read_trace

RECORDS: list[dict[str, Any]] = [
    {"timestamp": 0, "input_length": 1500, "output_length": 20, "hash_ids": [0, 1, 2]},
    {"timestamp": 4000, "input_length": 1234, "output_length": 30, "hash_ids": [0, 1, 2**64 - 1]},
    {"timestamp": 12500, "input_length": 0, "output_length": 0, "hash_ids": []},
]
REQUESTS = [
    Request(0, 1500, 20, (0, 1, 2)),
    Request(4000, 1234, 30, (0, 1, 2**64 - 1)),
    Request(12500, 0, 0, ()),
]


def lines(records: Sequence[dict[str, Any]]) -> str:
    return "".join(f"{json.dumps(record)}\n" for record in records)


def with_texts(records: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Numbers in quotes, those of the blocks too."""
    return [
        {
            name: [str(each) for each in value] if isinstance(value, list) else str(value)
            for name, value in record.items()
        }
        for record in records
    ]


def table(records: Sequence[dict[str, Any]], delimiter: str = ",") -> str:
    text = io.StringIO()
    writer = csv.writer(text, delimiter=delimiter)
    writer.writerow(records[0])
    writer.writerows(record.values() for record in records)
    return text.getvalue()


WAYS: dict[str, Callable[[], str]] = {
    "lines": lambda: lines(RECORDS),
    "empty lines between": lambda: "\n  \n" + lines(RECORDS).replace("\n", "\n\n \n"),
    "no end of the last line": lambda: lines(RECORDS).rstrip(),
    "one array": lambda: json.dumps(RECORDS),
    "an indented array": lambda: json.dumps(RECORDS, indent=2),
    "indented objects": lambda: "\n".join(json.dumps(each, indent=4) for each in RECORDS),
    "objects on one line": lambda: "".join(map(json.dumps, RECORDS)),
    "an array of arrays": lambda: json.dumps([RECORDS[:1], RECORDS[1:]]),
    "an array in an object": lambda: json.dumps({"name": "of Tuesday", "data": RECORDS}),
    "lines with commas": lambda: lines(RECORDS).replace("\n", ",\n"),
    "a title above": lambda: f"Trace of Tuesday\n\n{lines(RECORDS)}",
    "numbers as text": lambda: lines(with_texts(RECORDS)),
    "numbers with a point": lambda: lines(
        [{**each, "timestamp": each["timestamp"] * 1.0} for each in RECORDS]
    ),
    "files joined, each with a mark": lambda: "\ufeff".join(["", *map(json.dumps, RECORDS)]),
    "a table": lambda: table(RECORDS),
    "a table with semicolons": lambda: table(RECORDS, ";"),
    "a table with tabs": lambda: table(RECORDS, "\t"),
    "a table with a title": lambda: f"Export,,,\n,,,\n{table(RECORDS)}",
    "a table from a spreadsheet": lambda: f"sep=;\n{table(RECORDS, ';')};;;\n",
}


@pytest.mark.parametrize("way", WAYS)
def test_each_way_gives_the_same_requests(tmp_path: Path, way: str) -> None:
    path = tmp_path / "trace"
    path.write_text(WAYS[way]())
    assert list(read_trace(path)) == REQUESTS


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_encodings_line_ends_and_packing_make_no_difference(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "trace.gz"
    path.write_bytes(gzip.compress(lines(RECORDS).replace("\n", "\r\n").encode(encoding)))
    assert list(read_trace(path)) == REQUESTS


@pytest.mark.parametrize(
    "names",
    [
        {
            "input_length": "input_tokens",
            "output_length": "output_tokens",
            "timestamp": "created_time",
        },
        {"input_length": "Input Length", "hash_ids": "Hash IDs", "timestamp": "Timestamp"},
        {"input_length": "inputLength", "hash_ids": "hashIds"},
        {"hash_ids": "block_hashes"},
    ],
)
def test_other_names_of_fields_are_known(tmp_path: Path, names: dict[str, str]) -> None:
    path = tmp_path / "trace"
    path.write_text(
        lines([{names.get(name, name): each[name] for name in each} for each in RECORDS])
    )
    assert list(read_trace(path)) == REQUESTS


@pytest.mark.parametrize("empty", [None, ""])
def test_an_empty_value_is_a_missing_one(tmp_path: Path, empty: object) -> None:
    path = tmp_path / "trace"
    path.write_text(lines([{**each, "output_length": empty} for each in RECORDS]))
    assert [request.output_tokens for request in read_trace(path)] == [0, 0, 0]


def test_names_of_blocks_may_be_any_text_or_have_a_sign(tmp_path: Path) -> None:
    path = tmp_path / "trace"
    names = ["a1f0", "-5", -5, "Müller", 2**64 + 1, "a1f0", 3.0, "3", "03"]
    path.write_text(json.dumps({"hash_ids": names}))
    (request,) = read_trace(path, blocks_suffice=True)
    ids = request.block_ids
    assert ids[0] == ids[5]
    assert ids[1] == ids[2] == 2**64 - 5
    assert ids[6] == ids[7] == 3
    assert len(set(ids)) == 6


@pytest.mark.parametrize(
    ("text", "says"),
    [
        (json.dumps(RECORDS)[:-1], "1: not JSON: the array has no end; is the file cut off"),
        (json.dumps(RECORDS, indent=1)[:-40], "not JSON: the object has no end; is it cut off"),
        (json.dumps(RECORDS, indent=1).replace("1234", "many"), "14: not JSON at column"),
        (lines(RECORDS[:2]) + "the end\n", "3: not JSON"),
        ("12:00 GET /v1/completions 200\n", "1: not JSON, nor a table with a column hash_ids"),
        (table(RECORDS).replace("1234", "many"), "3: input_length must be an integer: 'many'"),
    ],
)
def test_the_line_of_what_cannot_be_read_is_named(tmp_path: Path, text: str, says: str) -> None:
    path = tmp_path / "trace"
    path.write_text(text)
    with pytest.raises(TraceFormatError, match=says):
        list(read_trace(path))


def test_a_table_may_have_prompts_beside_its_blocks(tmp_path: Path) -> None:
    path = tmp_path / "trace.csv"
    path.write_text(table([{**record, "prompt": "hello"} for record in RECORDS]))
    assert list(read_trace(path)) == REQUESTS


@pytest.mark.parametrize(
    "title", ["Trace [draft]", "[export] February", "[export]", "[2026-02-01],,,", "Prompt"]
)
@pytest.mark.parametrize("form", [table, lines])
def test_a_title_may_have_any_text(tmp_path: Path, title: str, form: Callable[..., str]) -> None:
    path = tmp_path / "trace"
    path.write_text(f"{title}\n{form(RECORDS)}")
    assert list(read_trace(path)) == REQUESTS


def test_a_title_row_may_be_quoted(tmp_path: Path) -> None:
    path = tmp_path / "trace.csv"
    path.write_text(f'"Trace, March",,,\n{table(RECORDS)}')
    assert list(read_trace(path)) == REQUESTS


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
@pytest.mark.parametrize("form", [table, lines])
def test_another_encoding_is_named(tmp_path: Path, encoding: str, form: Callable[..., str]) -> None:
    path = tmp_path / "trace"
    path.write_text(("Requêtes\n" if encoding == "cp1252" else "") + form(RECORDS), encoding)
    with pytest.raises(TraceFormatError, match="not UTF-8; save it"):
        list(read_trace(path))


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("input_length,hash_ids\n9,[0, 1, 2]\n", ":2: 4 cells under 2 columns; put"),
        ("input_length;hash_ids\n2.000;1\n", "ambiguous: 2000 or 2"),
        ('hash_ids\n"[0, 1"\n', "cut off"),
        ("hash_ids\n1.84467E+19\n", "rounded"),
        (f'{{"input_length": {2**70}, "hash_ids": [1]}}', "input_length must be below"),
        ('INFO 12:00 request {"hash_ids": [1]}\n', "a log.*grep -o"),
        ('[2026-01-01 12:00] request {"hash_ids": [1]}\n', "a log.*grep -o"),
        ('INFO {"hash_ids": [1]}\n{"hash_ids": [2]}\n', "a log.*grep -o"),
        ('3, "hash_ids": [1]}\n{"hash_ids": [2]}\n', ":1: not JSON"),
        pytest.param("x" * 200_000, "not JSON, nor a table", id="long line"),
    ],
)
def test_a_file_that_would_be_misread_is_refused(tmp_path: Path, text: str, cause: str) -> None:
    path = tmp_path / "trace"
    path.write_text(text)
    with pytest.raises(TraceFormatError, match=cause):
        list(read_trace(path, blocks_suffice=True))


def test_a_file_of_pzstd_begins_with_a_frame_to_skip(tmp_path: Path) -> None:
    packed = zstandard.compress(lines(RECORDS).encode())
    path = tmp_path / "trace.zst"
    path.write_bytes(struct.pack("<III", 0x184D2A50, 4, len(packed)) + packed)
    assert list(read_trace(path)) == REQUESTS
