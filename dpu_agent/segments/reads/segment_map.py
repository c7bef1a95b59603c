"""The segments in use as compiled code sees them: each one's entries and file descriptors.

The map names the log's own arrays, so a record costs it no memory. A reader holds no segment.
Instead it asks again after its read: a segment leaves the map before its file is written anew.
"""

from __future__ import annotations

import logging
import threading
import time
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from functools import partial

import numpy as np

from dpu_agent.base._ticket_kernels import GATE_WORDS
from dpu_agent.segments.direct_file import DescriptorFile
from dpu_agent.segments.parity.striped_file import StripedFile
from dpu_agent.segments.reads._map_kernels import MAP, MAPPED_SEGMENT, Map, set_map
from dpu_agent.segments.reads.aio import refusal_of
from dpu_agent.segments.segment_table import Segment
from kvlane.kernels.native.records import NULL, Address

_SUBMIT_PAUSE_S = 0.0002
_ROW_WORDS = MAPPED_SEGMENT.itemsize // 8
"""The rows are kept as words, which numpy copies many times faster than records."""
_log = logging.getLogger(__name__)


class SegmentMap:
    """Follows a log's segments. Any thread may call."""

    def __init__(self, segments: Iterable[Segment]) -> None:
        self._lock = threading.Lock()
        self._gate, self._record = np.zeros(GATE_WORDS, np.int64), np.zeros(1, MAP)
        self._record["gate"] = self._gate.ctypes.data
        self.address: Address[Map] = Address(self._record.ctypes.data)
        self.refusal = ""
        """The reason why no lane may read these files, if there is one."""
        self._is_paused = False
        self._probed: set[int] = set()
        self._named: dict[int, object] = {}
        """The arrays that each segment's row names, because an address keeps nothing alive."""
        rows = sorted(filter(None, map(self._describe, segments)))
        self._publish(np.array(rows, np.int64).reshape(-1, _ROW_WORDS))

    @property
    def is_open(self) -> bool:
        """Whether lanes find any record."""
        return not (self.refusal or self._is_paused)

    def put(self, segment: Segment) -> None:
        """Add a segment, or follow its entries to their new arrays."""
        with self._lock:
            former = self._named.get(segment.incarnation)
            self._replace(segment, self._describe(segment))
            del former

    def remove(self, segment: Segment) -> None:
        """Drop a segment that becomes free."""
        with self._lock:
            self._replace(segment, ())
            self._named.pop(segment.incarnation, None)
            segment.entries.on_move = None

    def pause(self, *, is_paused: bool) -> None:
        """Keep lanes from the files while parity has to stand in, or end that."""
        with self._lock:
            self._is_paused = is_paused
            self._publish(self._rows)

    def await_submits(self) -> None:
        """Wait until no lane has a descriptor in hand. A closed one could name another file."""
        with self._lock:
            set_map(self.address, Address(self._rows.ctypes.data), len(self._rows), 0)
            while self._record["submitters"][0] != 0:
                time.sleep(_SUBMIT_PAUSE_S)
            self._publish(self._rows)

    def _replace(self, segment: Segment, row: tuple[int, ...]) -> None:
        """Publish the rows with this one for the segment, or with none."""
        rows, incarnations = self._rows, self._rows[:, 0]
        first = bisect_left(incarnations, segment.incarnation)
        end = bisect_right(incarnations, segment.incarnation, first)
        own = np.array(row, np.int64).reshape(-1, _ROW_WORDS)
        self._publish(np.concatenate((rows[:first], own, rows[end:])))

    def _publish(self, rows: np.ndarray) -> None:
        set_map(self.address, Address(rows.ctypes.data), len(rows), int(self.is_open))
        self._rows = rows

    def _describe(self, segment: Segment) -> tuple[int, ...]:
        """Return a segment's row; none for a file that has no descriptors."""
        if not isinstance(segment.file, DescriptorFile | StripedFile):
            return ()
        descriptors = segment.file.descriptors
        self._probe(segment.directory, descriptors.tolist())
        entries, ordinals = segment.entries.arrays
        segment.entries.on_move = partial(self.put, segment)
        self._named[segment.incarnation] = entries, ordinals, descriptors
        return (
            segment.incarnation,
            entries.ctypes.data,
            len(entries),
            NULL if ordinals is None else ordinals.ctypes.data,
            descriptors.ctypes.data,
            len(descriptors),
        )

    def _probe(self, directory: int, descriptors: list[int]) -> None:
        if directory in self._probed or min(descriptors) < 0:
            return
        self._probed.add(directory)
        if not self.refusal and (refusal := max(map(refusal_of, descriptors))):
            self.refusal = refusal
            _log.warning(
                "SSD hits pass through Python and are slow, because %s; use ext4 or XFS, and "
                "leave nvme.direct on",
                refusal,
            )
