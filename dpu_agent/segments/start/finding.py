"""The part of an opening that only reads: it finds the state of a log in its files."""

from __future__ import annotations

import os
import secrets
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager

from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.io_queue import Workers
from dpu_agent.segments.key_index import SECRET_BYTES, shard_bits_for
from dpu_agent.segments.layout import LOG_ID_BYTES
from dpu_agent.segments.segment_table import SegmentTable
from dpu_agent.segments.start import opening
from dpu_agent.segments.start.revision_witness import RevisionWitness
from dpu_agent.segments.state import LogFolder, LogState
from dpu_agent.segments.tickets import TicketDesk
from dpu_agent.segments.volume import Volume

_UPKEEP_THREADS = 3


def found_state(
    config: SegmentLogConfig,
    volumes: Sequence[Volume],
    workers: Workers,
    witness: RevisionWitness | None,
    undo: ExitStack,
) -> tuple[LogState, list[int]]:
    """Return the state, and the records that still need tombstones.

    Only a witness and the repairs of parity write anything.
    """
    log_id = opening.agree_on_log(volumes, secrets.token_bytes(LOG_ID_BYTES))
    lock = workers.new_lock()
    disks = [0] if config.parity else [os.stat(path).st_dev for path in config.directories]
    config = config.striped() if config.parity else config
    directories = [
        LogFolder(
            number,
            volume,
            workers.new_queue(f"segments-read-{number}", config.read_depth),
            workers.new_queue(f"segments-write-{number}", config.write_depth),
            workers.new_queue(f"segments-upkeep-{number}", _UPKEEP_THREADS),
            sharers=disks.count(disks[number]),
        )
        for number, volume in enumerate(volumes)
    ]
    desk = TicketDesk(lock, config.max_waiting)
    undo.callback(desk.close)
    shard_bits = shard_bits_for(len(volumes) * config.capacity_bytes)
    secret = secrets.token_bytes(SECRET_BYTES)
    table = SegmentTable(len(volumes), config.segment_bytes, secret, shard_bits)
    state = LogState(config, log_id, lock, table, directories, desk, witness=witness)
    losers = opening.find_segments(state)
    for segment in table.in_use.values():
        for mark, entry in table.needed_marks(segment):
            entry["flags"] = mark["flags"] or entry["flags"]
    return state, losers


@contextmanager
def inspected(config: SegmentLogConfig, volumes: Sequence[Volume]) -> Iterator[LogState]:
    """Give the state of a log without parity to a reader that changes nothing."""
    assert not config.parity
    with ExitStack() as undo:
        state, _ = found_state(config, volumes, Workers(), None, undo)
        undo.callback(state.close_files)
        yield state
