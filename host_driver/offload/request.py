"""The checked arguments of an offload call, and the arrays that collect its results."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from host_driver.operations.buffers import BlockList, Blocks, Keys, block_list, key_array
from host_driver.operations.typed_buffers import require_type, typed
from host_driver.results import OffloadResult, RetrieveResult, bytes_of
from kvlane.capsule import KeyStatus
from kvlane.codecs.element_types import recorded_type
from kvlane.codecs.run import output_bound
from kvlane.codecs.steps import CUSTOM, DTYPES, QUANTISE, Step, pack_steps
from kvlane.errors import AuthenticationError, ConfigError, KvlaneError
from kvlane.limits import MAX_BLOCK_BYTES

Steps = Step | Sequence[Step]
OK, ABORTED = KeyStatus.OK.value, KeyStatus.ABORTED.value
BAD_TAG, UNSUPPORTED = KeyStatus.BAD_TAG.value, KeyStatus.UNSUPPORTED.value


def listed_steps(steps: Steps) -> tuple[Step, ...]:
    """Check the ``steps`` argument of a call."""
    if type(steps) is Step:
        return (steps,)
    listed = tuple(steps) if type(steps) is list or isinstance(steps, Sequence) else (steps,)
    for step in listed:
        if type(step) is not Step:
            raise ConfigError(
                "steps has an item that is no Step; pass [Step('zstd')], or a custom step's step()"
            )
    return listed


class OffloadRequest:
    """One call. The agent works on it first, and then the host."""

    def __init__(self, steps: Steps, sources: Blocks, into: Blocks | None) -> None:
        self.steps = listed_steps(steps)
        self.packed_steps = pack_steps(self.steps)
        self.sources = block_list(sources, name="sources", writable=False, least_bytes=0)
        self.count = count = len(self.sources)
        if into is None:
            into = _new_outputs(self.steps, self.sources)
        self.targets = block_list(into, name="into", writable=True, least_bytes=0)
        if len(self.targets) != count:
            raise ConfigError(
                f"sources has {count} buffers and into {len(self.targets)}; pass equally many"
            )
        self._require_types()
        self.statuses = np.empty(count, np.uint8)
        """UNSUPPORTED marks the buffers that wait for the host."""
        self.statuses.fill(ABORTED)
        self.lengths = np.zeros(count, np.uint32)
        self.on_host = np.zeros(count, np.bool_)
        self.error: KvlaneError | None = None
        self.is_cancelled = False
        """Any thread may set this; the host begins no further buffer then."""

    def _require_types(self) -> None:
        """Refuse arrays of another type than the one that is quantised or restored."""
        first, last = self.steps[0], self.steps[-1]
        if first.kind == QUANTISE and not first.undo:
            require_type(self.sources.owners, "sources", first.dtype, "dtype")
        if last.kind != QUANTISE or not last.undo:
            return
        for index, dtype in typed(list(self.targets.owners)):
            recorded = ""  # behind other steps, the host cannot read it
            if len(self.steps) == 1:
                recorded = recorded_type(bytes_of(self.sources.owners[index])[:3].tobytes())
            if dtype not in (allowed := (recorded,) if recorded else DTYPES):
                raise ConfigError(
                    f"into[{index}] holds {dtype}, but the output is {' or '.join(allowed)}; pass "
                    f"an array of that type, or of bytes"
                )

    def count_of(self, status: int) -> int:
        """Count the buffers with a status; bytes do that faster than numpy."""
        return self.statuses.tobytes().count(status)

    @property
    def needs_host(self) -> bool:
        """True if the agent's part has ended well, and buffers are left."""
        return self.error is None and self.count_of(UNSUPPORTED) > 0

    def take_results(
        self, first: int, statuses: NDArray[np.uint8], lengths: NDArray[np.uint32]
    ) -> None:
        """Record the agent's results from buffer ``first`` on, and wipe after a wrong tag."""
        if np.count_nonzero(statuses):
            lengths[statuses != OK] = 0
            for index in np.flatnonzero(statuses == BAD_TAG):
                bytes_of(self.targets.owners[first + index]).fill(0)
        span = slice(first, first + len(statuses))
        self.lengths[span], self.statuses[span] = lengths, statuses

    def result(self) -> OffloadResult:
        """Return the outcome so far."""
        return OffloadResult(self.statuses, self.lengths, self.on_host, self.targets.owners)

    def conclude(self) -> OffloadResult:
        """Return the result, or raise. A wrong tag outranks ``error``, which invites a retry."""
        error = self.error
        if bad_tags := self.count_of(BAD_TAG):
            error = AuthenticationError(
                f"the tag of sources[{np.argmax(self.statuses == BAD_TAG)}] does not match "
                f"({bad_tags} of {self.count} buffers), so its output is wiped; check key and "
                f"aad, or discard the data"
            )
        if error is None:
            return self.result()
        self.statuses[self.statuses == UNSUPPORTED] = ABORTED
        error.results = self.result()
        raise error


def applied_targets(step: Step, keys: Keys, into: Blocks | None) -> BlockList:
    """Check the arguments of ``apply``."""
    if type(step) is not Step or step.kind != CUSTOM:
        raise ConfigError("apply takes a custom step; pass its step(), or Step('NAME@VERSION')")
    if into is None:
        bound = output_bound([step], 0)
        if not bound or bound != output_bound([step], MAX_BLOCK_BYTES):
            raise ConfigError("the outputs' size is unknown here; pass buffers for them as into")
        into = np.zeros((len(key_array(keys)), bound), np.uint8)
    return block_list(into, name="into", writable=True)


def applied_result(retrieved: RetrieveResult, targets: BlockList) -> OffloadResult:
    """Return the result of ``apply``."""
    lengths, on_host = retrieved.lengths * retrieved.ok, np.zeros(len(targets), np.bool_)
    return OffloadResult(retrieved.statuses, lengths, on_host, targets.owners)


def _new_outputs(steps: Sequence[Step], sources: BlockList) -> Blocks:
    lengths = sources.lengths.tolist()
    bounds = {nbytes: _bound(steps, nbytes) for nbytes in set(lengths)}
    if len(bounds) == 1:
        return np.empty((len(lengths), bounds[lengths[0]]), np.uint8)
    return [np.empty(bounds[nbytes], np.uint8) for nbytes in lengths]


def _bound(steps: Sequence[Step], nbytes: int) -> int:
    bound = output_bound(steps, nbytes)
    if bound is None:
        raise ConfigError("the outputs' size depends on the data; pass buffers for them as into")
    return min(bound, MAX_BLOCK_BYTES)
