"""The workload of a replay: a trace is read once, and gone over as often as it is needed."""

from __future__ import annotations

import json
import os
import threading
from pathlib import Path

from kvlane_tools.replay.workload import Workload

RECORDS = [
    {"timestamp": at, "input_length": 16 * len(ids), "hash_ids": ids}
    for at, ids in enumerate([[1, 2, 3], [1, 2, 4, 5], [9]])
]


def test_a_pipe_is_read_once(tmp_path: Path) -> None:
    path = tmp_path / "pipe"
    os.mkfifo(path)
    text = "\n".join(map(json.dumps, RECORDS))
    writer = threading.Thread(target=path.write_text, args=(text,))
    writer.start()
    workload = Workload(path, None, 1)
    assert workload.total == 3
    assert workload.unique_blocks() == 6
    assert workload.prompt_blocks() == [3, 4, 1]
    assert list(workload.requests()) == list(workload.requests())
    assert [request.block_ids for request in workload.requests()][1] == (1, 2, 4, 5)
    writer.join()


def test_tokens_of_a_block_are_those_of_the_trace(tmp_path: Path) -> None:
    path = tmp_path / "trace"
    path.write_text("\n".join(map(json.dumps, RECORDS)))
    workload = Workload(path, 2, 1)
    assert workload.total == 2
    found = workload.block_tokens(None)
    assert found.tokens == 16
    assert "--block-tokens" in found.remark
    assert workload.block_tokens(16).remark == ""


def test_the_chat_has_blocks_of_its_own() -> None:
    chat = Workload(None, 5, 1)
    assert (chat.total, len(list(chat.requests()))) == (5, 5)
    assert (chat.block_tokens(None).tokens, chat.remarks()) == (512, [])
