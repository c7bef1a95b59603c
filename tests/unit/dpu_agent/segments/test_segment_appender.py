"""Memory and disk agree after any mix of items in one batch of an appender."""

from __future__ import annotations

from itertools import permutations
from pathlib import Path

import pytest

from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.record_batch import RecordBatch
from dpu_agent.segments.requests import Completion, Record
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.segments.tickets import Ticket
from dpu_agent.segments.writes.pending import Pending
from tests.support.storage.segment_blocks import TIMEOUT_S, Memory, append, contents

BLOCK_BYTES = 4096
STEPS = ("copy", "delete", "append")


def run_of(record: Record, sources: list[int]) -> Pending:
    """The ticket is put in later."""
    records = RecordBatch.checked([record], BLOCK_BYTES)
    return Pending.of_records(None, records, durable=True, sources=sources)


def pending_of(step: str, memory: Memory, source: int) -> Pending:
    """A step on block 1, of which version 1 lies at ``source``."""
    if step == "delete":
        return Pending.of_tombstones(None, range(1), [source])
    version = 1 if step == "copy" else 2
    record = memory.record(1, version, BLOCK_BYTES, version * BLOCK_BYTES)
    return run_of(record, [source] if step == "copy" else [])


def run_in_one_batch(log: SegmentLog, items: list[Pending]) -> None:
    """Queue all items with compaction's appender before it writes, as a full log does."""
    ended: list[Completion] = []
    state, appender = log._log, log._for_compaction[0]
    with state.lock:
        ticket = Ticket(0, len(items), ended.append)
        for index, item in enumerate(items):
            item.ticket, item.indices = ticket, range(index, index + 1)
            if not item.keys:
                state.mark_deleted(item.ends)
            appender.put(item)
        log._kick()
        assert state.lock.wait_for(lambda: bool(ended), TIMEOUT_S)


@pytest.mark.parametrize(
    "steps", [p for n in (1, 2, 3) for p in permutations(STEPS, n)], ids="-".join
)
def test_a_copy_a_delete_and_an_append_of_one_key_in_one_batch(
    tmp_path: Path, steps: tuple[str, ...]
) -> None:
    config = SegmentLogConfig((tmp_path,), 6 << 19, segment_bytes=1 << 19, max_block_bytes=65536)
    log = SegmentLog.open(config)
    memory = Memory(4 * BLOCK_BYTES)
    source = append(log, [memory.record(1, 1, BLOCK_BYTES)]).locations[0]
    # The appender has its segment open, so that nothing is written before all of it waits.
    run_in_one_batch(log, [run_of(memory.record(2, 1, 1, 3 * BLOCK_BYTES), [])])
    run_in_one_batch(log, [pending_of(step, memory, source) for step in steps])
    wanted = {1: 2} if "append" in steps else {} if "delete" in steps else {1: 1}
    assert contents(log, BLOCK_BYTES) == wanted | {2: 1}
    log.close()
    log = SegmentLog.open(config)
    assert contents(log, BLOCK_BYTES) == wanted | {2: 1}
    log.close()
