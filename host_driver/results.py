"""Results of STORE, RETRIEVE and OFFLOAD, with a status for each key or buffer."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.capsule import KeyStatus

_LISTED = 8
"""The most keys that a result names one by one."""
_BAD_LENGTH = int(KeyStatus.BAD_LENGTH)
_STEP_FAILED = "a custom step has failed; see the log and `kvlane status`"
_STORED = {
    KeyStatus.EXISTS: "stored by an earlier writer",
    KeyStatus.NO_SPACE: "no room came free in time; store again, or give the agent more memory",
    KeyStatus.BAD_LENGTH: "too long; raise the agent's store.block_bytes",
    KeyStatus.CHECKSUM_MISMATCH: "damaged on the way, and not kept; store again",
    KeyStatus.ABORTED: "unknown whether they are stored; store again, after an error on a new "
    "connection",
    KeyStatus.BAD_DATA: "an odd length, which cannot be quantised; pass whole 16-bit elements",
    KeyStatus.NOT_PERSISTENT: "stored, but lost if the agent crashes; see `kvlane status`",
    KeyStatus.STEP_FAILED: _STEP_FAILED,
}
_RETRIEVED = {
    KeyStatus.NOT_FOUND: "not stored, or evicted",
    KeyStatus.NO_SPACE: "the agent's memory had no room for them in time; retrieve again",
    KeyStatus.BAD_LENGTH: "longer than the buffer, or ends before the part; see lengths",
    KeyStatus.CHECKSUM_MISMATCH: "damaged on the way; retrieve again",
    KeyStatus.ABORTED: "not whole; retrieve again",
    KeyStatus.UNSUPPORTED: "encrypted for another tenant, or stored with a custom step that the "
    "agent lacks; use the namespace that stored them, or see `kvlane status`",
    KeyStatus.STEP_FAILED: _STEP_FAILED,
}
_OFFLOADED = _RETRIEVED | {
    KeyStatus.BAD_LENGTH: "the output does not fit; pass a larger buffer as into",
    KeyStatus.BAD_REGION: "the memory was freed during the call",
    KeyStatus.BAD_TAG: "wrong key or aad, or changed data; the output is wiped",
    KeyStatus.BAD_DATA: "the source is of another algorithm or damaged, or has an odd length for "
    "quantising; pass the algorithm that made it, or whole data",
    KeyStatus.ABORTED: "not finished; submit them again",
}


def _in_words(statuses: NDArray[np.uint8], meanings: Mapping[KeyStatus, str]) -> str:
    """Describe each status: its count, its meaning and, unless it is OK, its keys' indices."""
    parts = []
    for number, count in zip(*np.unique(statuses, return_counts=True), strict=True):
        status = KeyStatus(int(number))
        part = f"{count} {status.name}"
        if status in meanings:
            found = np.flatnonzero(statuses == number)
            listed = ", ".join(map(str, found[:_LISTED])) + (", ..." if count > _LISTED else "")
            part += f" ({meanings[status]}; index {listed})"
        parts.append(part)
    return ", ".join(parts) or "no keys"


@dataclass(frozen=True, slots=True, eq=False)
class StoreResult:
    """The outcome of a STORE for each key. ``print`` explains the statuses."""

    statuses: NDArray[np.uint8]
    """``KeyStatus`` of each key."""
    _excess: str = ""

    @classmethod
    def of_answers(
        cls, statuses: NDArray[np.uint8], lengths: NDArray[np.int64], answered: NDArray[np.uint32]
    ) -> StoreResult:
        """Build a result. With BAD_LENGTH, an agent answers with its limit as the length."""
        first = statuses.tobytes().find(_BAD_LENGTH)
        if first < 0 or not answered[first]:
            return cls(statuses)
        length, limit = lengths[first], answered[first]
        grown = " and more after the pipeline" if length <= limit else ""
        return cls(statuses, f"; a block has {length} bytes{grown}, the limit is {limit}")

    @property
    def ok(self) -> NDArray[np.bool_]:
        """True where the agent has the block now, from this writer or from an earlier one."""
        kept: NDArray[np.bool_] = (self.statuses == KeyStatus.OK.value) | (
            self.statuses == KeyStatus.EXISTS.value
        )
        return kept

    def __repr__(self) -> str:
        return f"StoreResult: {_in_words(self.statuses, _STORED)}{self._excess}"


@dataclass(frozen=True, slots=True, eq=False)
class RetrieveResult:
    """The outcome of a RETRIEVE for each key. A buffer is undefined unless its key is ``ok``."""

    statuses: NDArray[np.uint8]
    """``KeyStatus`` of each key."""
    lengths: NDArray[np.uint32]
    """Bytes delivered for each key; with BAD_LENGTH, the size of the stored block."""
    checksums: NDArray[np.uint32]
    """CRC-32 of each stored block, also where only a part of it came."""

    @property
    def ok(self) -> NDArray[np.bool_]:
        """True where the block is in its buffer."""
        delivered: NDArray[np.bool_] = self.statuses == KeyStatus.OK.value
        return delivered

    def __repr__(self) -> str:
        return f"RetrieveResult: {_in_words(self.statuses, _RETRIEVED)}"


def bytes_of(array: NDArray[Any]) -> NDArray[np.uint8]:
    """View a contiguous array as one row of bytes."""
    return array.reshape(-1).view(np.uint8)


@dataclass(frozen=True, slots=True, eq=False)
class OffloadResult:
    """The outcome of an offload job for each buffer. A target is undefined unless it is ``ok``."""

    statuses: NDArray[np.uint8]
    """``KeyStatus`` of each buffer."""
    lengths: NDArray[np.uint32]
    """Bytes of each output; 0 unless it is ``ok``."""
    on_host: NDArray[np.bool_]
    """True where the host ran the steps, because the agent could not or that was cheaper."""
    _targets: Any
    _outputs: list[NDArray[np.uint8]] = field(default_factory=list)

    @property
    def ok(self) -> NDArray[np.bool_]:
        """True where the output is complete."""
        complete: NDArray[np.bool_] = self.statuses == KeyStatus.OK.value
        return complete

    @property
    def outputs(self) -> list[NDArray[np.uint8]]:
        """Each output as a view of its target's first ``lengths[i]`` bytes."""
        if not self._outputs:
            pairs = zip(self._targets, self.lengths.tolist(), strict=True)
            self._outputs[:] = [bytes_of(target)[:length] for target, length in pairs]
        return self._outputs

    def __repr__(self) -> str:
        return f"OffloadResult: {_in_words(self.statuses, _OFFLOADED)}"
