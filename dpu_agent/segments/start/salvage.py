"""Salvages the delete records of a damaged segment file.

The file may lack its superblocks or its end. Each batch header has its own checksum and names its
log and offset, so it can be trusted alone. An ended record never becomes live again, so every
readable delete record still applies.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import numpy as np

from dpu_agent.segments import layout
from dpu_agent.segments.direct_file import SegmentFile
from dpu_agent.segments.entry_list import Life
from dpu_agent.segments.layout import PAGE_BYTES
from dpu_agent.segments.locations import NOWHERE, incarnation_of
from dpu_agent.segments.segment_table import SegmentTable
from dpu_agent.segments.start.page_reader import PageReader
from dpu_agent.segments.volume import Volume

_READ_BYTES = 1 << 20
_ANY_SEGMENT_BYTES = 1 << 40
_log = logging.getLogger(__name__)


def ended_in(file: SegmentFile, log_id: bytes) -> set[int]:
    """Locations of the records that the readable headers of a file have ended."""
    reader = PageReader(file)
    size = file.nbytes() // PAGE_BYTES * PAGE_BYTES
    ended: set[int] = set()
    for at in range(0, size, _READ_BYTES):
        pages = reader.read(at, min(_READ_BYTES, size - at))
        for offset in layout.header_offsets(pages):
            batch = _batch_at(reader, at + offset, size, log_id)
            if batch is not None:
                ended.update(batch.entries["shadow"].tolist())
    return ended - {NOWHERE}


def _batch_at(reader: PageReader, offset: int, size: int, log_id: bytes) -> layout.Batch | None:
    """Parse a batch of any incarnation of the file; old delete records stay valid."""
    header = reader.read(offset, PAGE_BYTES)
    missing = layout.wanted_header_bytes(header) - PAGE_BYTES
    if missing < 0 or offset + PAGE_BYTES + missing > size:
        return None
    if missing:
        header += reader.read(offset + PAGE_BYTES, missing)
    incarnation = int(np.frombuffer(header, layout.BATCH_HEADER, 1)[0]["incarnation"])
    return layout.parse_batch(
        header, layout.BatchPlace(log_id, incarnation, offset, 0, _ANY_SEGMENT_BYTES, 0)
    )


def end_records_of_set_aside(volumes: Sequence[Volume], table: SegmentTable, log_id: bytes) -> None:
    """Apply the delete records of the files that the operator has renamed as damaged."""
    for volume in volumes:
        for name, file in volume.set_aside().items():
            try:
                ended = ended_in(file, log_id)
            finally:
                file.close()
            if ended:
                # Never reuse these incarnations, or the delete records would end new records.
                newest = incarnation_of(max(ended))
                table.next_incarnation = max(table.next_incarnation, newest + 1)
            needed = [place for place in ended if table.is_needed(place)]
            for place in needed:
                table.set_life(place, Life.DEAD)
            if needed:
                _log.info("%s/%s: applied its %d delete records", volume.name, name, len(needed))
            else:
                _log.info("%s/%s: no longer needed; delete it", volume.name, name)


def advice_on(volume: Volume, number: int, ended: set[int], table: SegmentTable) -> str:
    """Advice on a damaged file, with the number of blocks that would come back without it."""
    back = sum(table.life(place) is Life.LIVE for place in ended)
    return (
        f"restore it, or rename it to {volume.name_aside(number)}: then its blocks are lost, and "
        f"its delete records apply. Without the file {back} blocks that were deleted or replaced "
        f"come back. So do blocks whose delete records cannot be read; to rule that out, empty "
        f"all directories of the log"
    )
