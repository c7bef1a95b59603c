"""The segments of a simulated SSD tier: where each slot lies, and whether it is protected.

A block leaves only with its segment, so a sealed segment has no holes.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import record_accessor, words_at
from kvlane_tools.planning._tier_state_kernels import NONE, small_at
from kvlane_tools.planning.log_shape import LogShape

NEW, COPIED = range(2)
"""The streams of writes. Each has its own open segment."""
_STREAMS = 2

_LOG = record_type(
    i8="segments segment_blocks ahead_blocks protected_blocks least_protected_blocks "
    "costly_blocks rows places members open free_segments sealed_blocks unprotected_blocks "
    "last_copied_blocks"
)
"""A ``LogShape``, the addresses of the tables of ``VirtualLog``, and four counts."""
_ROW = record_type(i8="blocks unprotected")
_PLACE = record_type(i8="segment is_unprotected")
_log_at = record_accessor(_LOG)
_row_at = record_accessor(_ROW)
_place_at = record_accessor(_PLACE)


class VirtualLog:
    """Owns the tables of an empty log; ``address`` is valid while this object lives."""

    def __init__(self, shape: LogShape, slots: int) -> None:
        self._tables: dict[str, NDArray[np.generic]] = {
            "rows": np.zeros(shape.segments, _ROW),
            "places": np.zeros(slots, _PLACE),
            "members": np.zeros((shape.segments, shape.segment_blocks), np.int32),
            "open": np.full(_STREAMS, NONE, np.int64),
        }
        self._state = np.zeros(1, _LOG)
        for name, size in shape._asdict().items():
            self._state[name] = size
        for name, table in self._tables.items():
            self._state[name] = table.ctypes.data
        self._state["free_segments"] = shape.segments
        self.address = int(self._state.ctypes.data)


@kernel
def _members(address: int, segment: int) -> NDArray[np.int32]:
    log = _log_at(address, 0)
    members: NDArray[np.int32] = small_at(log.members, log.segments * log.segment_blocks)
    return members[segment * log.segment_blocks : (segment + 1) * log.segment_blocks]


@kernel
def append(address: int, slot: int, stream: int) -> None:
    """Write a protected block. The stream's segment must be open, or another one free."""
    log = _log_at(address, 0)
    open_segments = words_at(log.open, _STREAMS)
    segment = open_segments[stream]
    if segment == NONE:
        segment = 0
        while _row_at(log.rows, segment).blocks > 0:
            segment += 1
        open_segments[stream] = segment
        log.free_segments -= 1
    row = _row_at(log.rows, segment)
    _members(address, segment)[row.blocks] = slot
    _place_at(log.places, slot).segment = segment
    _place_at(log.places, slot).is_unprotected = 0
    row.blocks += 1
    if row.blocks == log.segment_blocks:
        log.sealed_blocks += row.blocks
        open_segments[stream] = NONE


@kernel
def is_unprotected(address: int, slot: int) -> bool:
    """Return whether the policy has given a block up. Address 0 stands for a tier without a log."""
    return address != 0 and bool(_place_at(_log_at(address, 0).places, slot).is_unprotected)


@kernel
def count_unprotected(address: int, slot: int, sign: int) -> None:
    """Mark a block as unprotected, or with ``sign`` -1 as protected again."""
    log = _log_at(address, 0)
    place = _place_at(log.places, slot)
    place.is_unprotected += sign
    _row_at(log.rows, place.segment).unprotected += sign
    log.unprotected_blocks += sign


@kernel
def protects_too_much(address: int) -> bool:
    """Return whether the policy must give up a block."""
    log = _log_at(address, 0)
    copies_much = log.last_copied_blocks > log.costly_blocks
    most = log.least_protected_blocks if copies_much else log.protected_blocks
    return bool(log.sealed_blocks - log.unprotected_blocks > most)


@kernel
def lacks_room(address: int) -> bool:
    """Return whether a segment must be reclaimed before the next new block."""
    log = _log_at(address, 0)
    free_blocks = log.free_segments * log.segment_blocks
    segment = words_at(log.open, _STREAMS)[NEW]
    if segment != NONE:
        free_blocks += log.segment_blocks - _row_at(log.rows, segment).blocks
    return bool(free_blocks < log.ahead_blocks)


@kernel
def best_segment(address: int) -> int:
    """Return the sealed segment with the most unprotected blocks, or ``NONE`` if none has any."""
    log = _log_at(address, 0)
    best = NONE
    most = 0
    for segment in range(log.segments):
        row = _row_at(log.rows, segment)
        if row.blocks == log.segment_blocks and row.unprotected > most:
            best = segment
            most = row.unprotected
    return best


@kernel
def free_segment(address: int, segment: int) -> NDArray[np.int32]:
    """Free a sealed segment and return its slots, which the caller evicts or appends in order."""
    log = _log_at(address, 0)
    row = _row_at(log.rows, segment)
    log.sealed_blocks -= row.blocks
    log.unprotected_blocks -= row.unprotected
    log.free_segments += 1
    log.last_copied_blocks = row.blocks - row.unprotected
    row.blocks = 0
    row.unprotected = 0
    return _members(address, segment)
