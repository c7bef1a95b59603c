"""The policy ``reuse``: learns from requests which blocks are likely to be reused soon.

It splits each request's chain into rows of blocks. A model of hazards by age, fitted online to past
rows, gives the value of keeping each row. The kernels are in ``_reuse_*``.

Simpler designs lose hits:

- Life tables for a dozen classes, without shrinkage, are no better than ``mq``.
- Independent hazards for each stratum learn too slowly from an hour's trace.
- Smoothing without rescaling to the observed events lets hazards and effects drift apart.
- If only its last block identifies a row, a document with a new question looks new.
- A branch is no reuse of the whole row, because most branches share only a short prefix.
- With a ring of records that only overwrites, large caches forget rows before they return.
- The last pause predicts less than the mean of the pauses.
- Equal weights for all records lose hits while a new kind of traffic is in the minority.

Repositioning all rows after each fit is slower, and gains nothing.
"""

from __future__ import annotations

import zlib

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.policy import _reuse_kernels
from dpu_agent.cache.policy import _reuse_layout_kernels as layout
from dpu_agent.cache.policy._list_kernels import append_all, new_links
from dpu_agent.cache.policy._reuse_history_kernels import HISTORY, KEPT, RECORD, next_fit
from dpu_agent.cache.policy._reuse_model_kernels import FIRST_GUESSES
from dpu_agent.cache.policy._reuse_rank_kernels import BITMAP_WORDS, RANKED
from dpu_agent.cache.policy._reuse_request_kernels import learn
from dpu_agent.cache.policy.base import CompiledPolicy, SlotArray
from dpu_agent.cache.records import KernelState
from kvlane.errors import ConfigError

_LINE_BYTES = 64

_MAGIC = b"kvlane reuse 2\n\0"
_HEADER = np.dtype([("magic", "S16"), ("count", "<u4"), ("crc32", "<u4")])
_SAVED = np.dtype([("age_ms", "<f8"), ("traits", "<i8")])
"""A negative age means that the row had not been reused by that age."""
_LEAST_AGE_MS = 1e-3
"""Ages are never 0, so that each has a sign."""
_INVALID = "damaged, or not from the policy reuse; delete it to start without learnt state"


def _at_cache_lines(count: int, dtype: np.dtype[np.void]) -> NDArray[np.void]:
    """Return zeroed records aligned to a cache line, so that a 64-byte record fills one line."""
    raw = np.zeros(count * dtype.itemsize + _LINE_BYTES, np.uint8)
    start = -raw.ctypes.data % _LINE_BYTES
    return raw[start : start + count * dtype.itemsize].view(dtype)


class ReusePolicy(CompiledPolicy):
    """Evicts the block of least value. Needs 7 MiB, 0.1 KiB a slot and 0.6 KiB a block."""

    def __init__(
        self, capacity_blocks: int, *, planned_blocks: int | None = None, learnt: bytes = b""
    ) -> None:
        """See ``make_policy`` for the arguments. Invalid ``learnt`` raises ``ConfigError``."""
        planned = planned_blocks or capacity_blocks
        rows = capacity_blocks + planned + layout.MIN_GHOSTS
        # Room for resident blocks, their parents, awaited blocks, and each row's tip and anchor.
        blocks = 2 * capacity_blocks + layout.MAX_AWAITED + 2 * rows + 1
        self._blocks = _at_cache_lines(blocks, layout.BLOCK)
        self._rows = np.zeros(rows, layout.ROW)
        self._block_in = np.full(capacity_blocks, layout.NONE, np.int32)
        self._indices = np.zeros(layout.LISTS)
        self._records = np.zeros(KEPT, RECORD)
        logged = _read_learnt(learnt, self._records) if learnt else 0
        self._history = np.zeros(1, HISTORY)
        self._history["records"], self._history["stride"] = self._records.ctypes.data, 1
        bitmap, order = np.zeros(BITMAP_WORDS, np.int64), np.arange(layout.LISTS, dtype=np.int32)
        super().__init__(
            _reuse_kernels,
            layout.REUSE,
            blocks=self._blocks,
            block_count=blocks,
            block_links=new_links(blocks, 2),
            buckets=np.zeros(2 * blocks, np.int32),
            bucket_count=2 * blocks,
            rows=self._rows,
            row_count=rows,
            candidate_links=new_links(rows, layout.LISTS),
            age_links=new_links(rows, layout.AGE_LISTS),
            block_in=self._block_in,
            chain=np.zeros(layout.MAX_CHAIN, np.int32),
            single=np.zeros(1, np.int64),
            ranked=KernelState(RANKED, bitmap=bitmap, rank_of=order, list_at=order.copy()),
            history=self._history,
            hazards=np.zeros(layout.STRATA * layout.BINS),
            effects=FIRST_GUESSES.copy(),
            indices=self._indices,
            slots=capacity_blocks,
            capacity=planned,
            most_rows=rows,
            latest=layout.NONE,
            before=layout.NONE,
        )
        append_all(self._parts["block_links"], blocks, layout.IDLE)
        append_all(self._parts["age_links"], rows, layout.UNUSED)
        if learnt:
            self._history["logged"], self._history["due"] = logged, next_fit(logged)
            learn(self.address)

    def learnt(self) -> bytes:
        """Return the history of past rows, at most 512 KiB, for the policy of the next start."""
        return _write_learnt(self._records, self._history, float(self._state["clock_ms"][0]))

    def adopt(self, learnt: bytes) -> bool:
        """Load another policy's history, unless this one has any. Return whether it did."""
        if self._history["logged"][0]:
            return False
        logged = _read_learnt(learnt, self._records)
        self._history["logged"], self._history["due"] = logged, next_fit(logged)
        learn(self.address)
        return True

    def ordered(self) -> SlotArray:
        """Return the slots by rising value; blocks with a resident child come last."""
        slots = np.flatnonzero(self._block_in != layout.NONE)
        blocks = self._blocks[self._block_in[slots]]
        rows = self._rows[blocks["row"]]
        lists = (rows["stratum"] * layout.LEVELS + rows["level"]) * layout.BINS + rows["bin"]
        order = np.lexsort((slots, self._indices[lists], blocks["children"] > 0))
        ordered: SlotArray = slots[order].astype(np.int64)
        return ordered


def _write_learnt(records: NDArray[np.void], history: NDArray[np.void], now_ms: float) -> bytes:
    """Serialise the history ring, oldest record first."""
    logged = int(history["logged"][0])
    numbers = np.arange(max(0, logged - KEPT), logged) % KEPT
    kept = records[numbers]
    ended = np.where(kept["ended_ms"] == 0.0, -now_ms, kept["ended_ms"])
    saved = np.zeros(len(kept), _SAVED)
    ages = np.maximum(np.abs(ended) - kept["began_ms"], _LEAST_AGE_MS)
    saved["age_ms"] = np.copysign(ages, ended)
    saved["traits"] = kept["traits"]
    body = saved.tobytes()
    header = np.array([(_MAGIC, len(saved), zlib.crc32(body))], _HEADER)
    return header.tobytes() + body


def _read_learnt(learnt: bytes, records: NDArray[np.void]) -> int:
    """Load saved records into an empty ring and return their count, or raise ``ConfigError``."""
    if len(learnt) < _HEADER.itemsize:
        raise ConfigError(f"learnt state of {len(learnt)} bytes: {_INVALID}")
    header = np.frombuffer(learnt[: _HEADER.itemsize], _HEADER)[0]
    body = learnt[_HEADER.itemsize :]
    count = int(header["count"])
    is_ours = bytes(header["magic"]) == _MAGIC.rstrip(b"\0") and count <= KEPT
    if not is_ours or len(body) != count * _SAVED.itemsize or zlib.crc32(body) != header["crc32"]:
        raise ConfigError(f"learnt state of {len(learnt)} bytes: {_INVALID}")
    saved = np.frombuffer(body, _SAVED)
    traits, ages = saved["traits"], saved["age_ms"]
    is_age = np.isfinite(ages) & (np.abs(ages) >= _LEAST_AGE_MS)
    is_known = (traits >= 0) & (traits < layout.STRATA * layout.VALUES**layout.FEATURES)
    if not (is_age & is_known).all():
        raise ConfigError(f"learnt state of {len(learnt)} bytes: {_INVALID}")
    records["ended_ms"][:count], records["traits"][:count] = ages, traits
    return count
