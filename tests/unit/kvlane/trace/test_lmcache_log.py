"""LMCache's log of lookups reads as a trace, however people have saved it."""

import json

import pytest

from kvlane.errors import TraceFormatError
from kvlane.trace import TraceReader


def line(second, hashes, model="llama", **more):
    fields = {"timestamp": 1_790_000_000.25 + second, "request_id": "r", "model_name": model}
    fields |= {"chunk_size": 128, "seq_len": 128 * len(hashes) + 5, "dtypes": ["bfloat16"]}
    fields |= {"shapes": [[2, 32, 128, 1024]], "chunk_hashes": [f"0x{n:064x}" for n in hashes]}
    return json.dumps(fields | more)


LINES = [line(0, [1, 2]), line(1.5, [1, 2, 3]), line(2, []), line(3, [1, 2], "qwen")]
TEXT = "\n".join(LINES) + "\n"


def read(tmp_path, content):
    (path := tmp_path / "lookup_hashes.jsonl").write_bytes(content)
    reader = TraceReader(path)
    return list(reader), reader.block_tokens(None, 512), reader.remarks()


def test_times_lengths_and_prefixes_are_read_and_models_kept_apart(tmp_path):
    (first, second, short, other), tokens, remarks = read(tmp_path, TEXT.encode())
    assert (first.timestamp_ms, second.timestamp_ms) == (0, 1500)
    assert (second.input_tokens, short.input_tokens, tokens.tokens) == (389, 5, 128)
    assert second.block_ids[:2] == first.block_ids
    assert not set(other.block_ids) & set(first.block_ids)
    assert (tokens.remark, remarks) == ("", [])


@pytest.mark.parametrize(
    "content",
    [
        TEXT.replace("\n", "\r\n").encode(),
        ("\n" + TEXT.replace("\n", "\n\n \n")).encode(),
        TEXT.rstrip().encode("utf-8-sig"),
    ],
    ids=["CRLF", "empty lines", "BOM"],
)
def test_the_way_of_saving_changes_nothing(tmp_path, content):
    assert read(tmp_path, content) == read(tmp_path, TEXT.encode())


@pytest.mark.parametrize(
    ("wrong", "words"),
    [
        (LINES[1][:90], "cut off"),
        (line(1, [], chunk_hashes=7), "chunk_hashes must be a list"),
        (line(1, [], chunk_hashes=[None]), r"chunk_hashes\[0\]"),
        ('{"timestamp": 1790000001, "seq_len": 9}', "'chunk_hashes' is missing"),
    ],
)
def test_a_wrong_line_is_named_by_its_number(tmp_path, wrong, words):
    with pytest.raises(TraceFormatError, match=f"jsonl:3: .*{words}"):
        read(tmp_path, f"{LINES[0]}\r\n\r\n{wrong}\r\n{LINES[1]}".encode())


def test_the_log_within_an_engine_has_chunks_of_256_tokens(tmp_path):
    record = {"timestamp": 1_790_000_000.5, "lookup_id": "a", "chunk_hashes": ["0x1f", "0x2e"]}
    (request,), tokens, _ = read(tmp_path, json.dumps(record).encode())
    assert (request.input_tokens, tokens.tokens) == (512, 256)
