"""One process's session, which moves blocks as fast as it can and verifies them."""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable, Iterable
from itertools import cycle, takewhile
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from host_driver import DriverConfig, Namespace, RetrieveResult, StoreResult, connect_sync
from host_driver.config import MIN_STAGING_BYTES
from host_driver.sync import Begun
from kvlane.base.system.processors import thread_times_ns
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.codecs.steps import QUANTISE, parse_pipeline
from kvlane.errors import KvlaneError, TransferError
from kvlane.limits import KEY_BYTES

Rows = NDArray[np.uint8]
_IN_FLIGHT = 2
_CROWDED = int(KeyStatus.NOT_FOUND), int(KeyStatus.NO_SPACE)
"""A full agent may refuse or evict a block, which then does not count."""
_NEAR_ONE = 0x3F00
"""Any low byte makes this a bfloat16 from 0.5 to 2."""
_MOST_LOSSY_ERROR = 0.3


class Span(NamedTuple):
    """One process's part of a round. All processes of a machine have the same clock."""

    began_s: float
    ended_s: float
    nbytes: int
    work_ns: list[int]
    """The processor time of each thread."""


class Mover:
    """Its blocks are random bfloat16, so that steps treat them like a KV cache."""

    def __init__(self, target: str, namespace: str, most_call_bytes: int, **driver: Any) -> None:
        config = DriverConfig(staging_bytes=MIN_STAGING_BYTES, **driver)
        described = Namespace(name=namespace, kv_dtype="bfloat16")
        self.dpu = connect_sync(target, namespace=described, config=config)
        self._memory = self.dpu.alloc(2 * _IN_FLIGHT * most_call_bytes).reshape(2 * _IN_FLIGHT, -1)
        numbers = np.random.default_rng(1).standard_normal(most_call_bytes // 2, np.float32)
        self._pattern = numbers.view(np.uint16)[1::2].copy().view(np.uint8)
        self._stored: list[KeyArray] = []

    def shape(self, blocks: int, block_bytes: int) -> None:
        """Set the size of the next calls."""
        rows = self._memory[:, : blocks * block_bytes]
        rows[:] = self._pattern[: blocks * block_bytes]
        buffers = [each.reshape(blocks, block_bytes) for each in rows]
        self._sources, self._targets = buffers[:_IN_FLIGHT], buffers[_IN_FLIGHT:]

    def store(self, calls: int, seconds: float) -> Span:
        """Store new blocks in so many calls, or until the time is over."""

        def begin(keys: KeyArray, rows: Rows) -> Begun[StoreResult]:
            self._stored.append(keys)
            return self.dpu.begin_store(keys, _marked(rows, keys))

        return self._run(begin, self._new_keys(calls), self._sources, seconds)

    def retrieve(self, seconds: float, repeats: bool) -> Span:
        """Retrieve the last round's blocks once, or again and again, until the time is over."""
        batches = cycle(self._stored) if repeats else self._stored
        return self._run(self.dpu.begin_retrieve, batches, self._targets, seconds)

    def time_stores(self, calls: int, seconds: float) -> list[float]:
        """Return the seconds of each of some blocking calls."""
        times_s = []
        for keys in _until(seconds, self._new_keys(calls)):
            self._stored.append(keys)
            times_s.append(_time_s(self.dpu.store, keys, _marked(self._sources[0], keys)))
        return times_s

    def time_retrieves(self, seconds: float) -> list[float]:
        """Do the same for the stored blocks."""
        batches = _until(seconds, self._stored)
        return [_time_s(self.dpu.retrieve, keys, self._targets[0]) for keys in batches]

    def verify(self) -> int:
        """Compare the last round's blocks with their sources, and return the compared bytes."""
        is_lossy, nbytes = QUANTISE in parse_pipeline(self.dpu.pipeline), 0
        for keys in self._stored:
            (got := self._targets[0]).fill(0)
            _count_moved(result := self.dpu.retrieve(keys, got))
            sent = _marked(self._sources[0], keys)
            for row in np.flatnonzero(result.ok):
                if not (_is_near if is_lossy else _is_equal)(got[row], sent[row]):
                    raise TransferError(
                        f"a block of {got.shape[1]} bytes has come back changed over "
                        f"{self.dpu.transport}; check the NICs, memory and SSDs, and tell us"
                    )
                nbytes += got.shape[1]
        return nbytes

    def _new_keys(self, calls: int) -> Iterable[KeyArray]:
        self._stored, blocks = [], len(self._sources[0])
        keys = np.frombuffer(os.urandom(calls * blocks * KEY_BYTES), np.uint8)
        return keys.reshape(calls, blocks, KEY_BYTES)

    def _run(
        self,
        begin: Callable[[KeyArray, Rows], Begun[Any]],
        batches: Iterable[KeyArray],
        buffers: list[Rows],
        seconds: float,
    ) -> Span:
        flying, blocks = deque[Begun[Any]](), 0
        before, began_s = thread_times_ns(os.getpid()), time.monotonic()
        for keys, rows in zip(_until(seconds, batches), cycle(buffers)):
            flying.append(begin(keys, rows))
            if len(flying) == _IN_FLIGHT:
                blocks += _count_moved(flying.popleft().result())
        blocks += sum(_count_moved(each.result()) for each in flying)
        ended_s, after = time.monotonic(), thread_times_ns(os.getpid())
        work_ns = [ns - before.get(thread, 0) for thread, ns in after.items()]
        return Span(began_s, ended_s, blocks * buffers[0].shape[1], work_ns)


def _until(seconds: float, batches: Iterable[KeyArray]) -> Iterable[KeyArray]:
    end_s = time.monotonic() + seconds
    return takewhile(lambda _: time.monotonic() < end_s, batches)


def _time_s(call: Callable[[KeyArray, Rows], Any], keys: KeyArray, rows: Rows) -> float:
    began_s = time.perf_counter()
    result = call(keys, rows)
    spent_s = time.perf_counter() - began_s
    _count_moved(result)
    return spent_s


def _marked(rows: Rows, keys: KeyArray) -> Rows:
    """Begin each block with its key, so that one in the wrong place shows."""
    rows.view(np.uint16)[:, :KEY_BYTES] = keys | np.uint16(_NEAR_ONE)
    return rows


def _count_moved(result: StoreResult | RetrieveResult) -> int:
    moved = int(np.count_nonzero(result.ok))
    if moved < len(result.statuses) and not np.isin(result.statuses[~result.ok], _CROWDED).all():
        raise TransferError(f"a call has failed ({result}); see `kvlane status`")
    return moved


def _is_equal(got: Rows, sent: Rows) -> bool:
    return bool((got == sent).all())


def _is_near(got: Rows, sent: Rows) -> bool:
    ours, theirs = ((e.view(np.uint16).astype(np.uint32) << 16).view("f4") for e in (sent, got))
    return bool(np.linalg.norm(ours - theirs) <= _MOST_LOSSY_ERROR * np.linalg.norm(ours))


class MoverChild:
    """A ``Mover`` in a process of its own."""

    _mover: Mover | None = None

    def run(self, method: str, arguments: dict[str, Any]) -> tuple[Any, str]:
        """Return a method's result, or its error. The first call makes the mover."""
        try:
            if self._mover is None:
                self._mover = Mover(**arguments)
                return None, ""
            return getattr(self._mover, method)(**arguments), ""
        except KvlaneError as error:
            return None, str(error)

    def close(self) -> None:
        """End the session."""
        if self._mover is not None:
            self._mover.dpu.close()


PEER = MoverChild
