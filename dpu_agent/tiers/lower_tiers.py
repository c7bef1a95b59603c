"""The agent's lower tiers as one object: start, counters, write-out at shutdown, and close."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import numpy as np

from dpu_agent.cache._slot_kernels import SlotState, states
from dpu_agent.cache.store import BlockStore
from dpu_agent.data.state import Notices
from dpu_agent.tiers.lane_tier import LaneTier
from dpu_agent.tiers.memory.memory_below import MemoryBelow
from dpu_agent.tiers.movers.eviction import reserve_blocks, reserve_bytes
from dpu_agent.tiers.movers.prefetch import PrefetchMode
from dpu_agent.tiers.movers.stacked_mover import Mover, StackedMover
from dpu_agent.tiers.requests import Answer, Request, TierStack
from dpu_agent.tiers.ssd.nvme import NvmeTier
from dpu_agent.tiers.thread import TierThread, TierWork
from kvlane.base.seams import Clock
from kvlane.capsule import KeyArray
from kvlane.limits import KEY_BYTES

_MOST_AT_ONCE = 64
_NOTICES = {
    PrefetchMode.NONE: Notices.NONE,
    PrefetchMode.MATCH: Notices.COLD,
    PrefetchMode.NEXT_TURN: Notices.ALL,
}


_ANSWER_S = 5.0
"""Timeout for the tier thread's write-out result; the thread may have died."""
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class WrittenOut:
    """The number of blocks in memory, and how many of them did not reach the nvme tier."""

    blocks: int
    missing: int


class WriteOut:
    """Copies memory to the nvme tier at shutdown, in the tier thread. The lowest memory goes first,
    so that blocks from above evict only blocks that have a copy."""

    def __init__(
        self,
        mover: Mover,
        memories: Sequence[BlockStore],
        in_files: Callable[[KeyArray], int],
        done: Callable[[WrittenOut], None],
    ) -> None:
        """``memories`` are ordered lowest first. ``in_files(keys)`` counts copies in nvme."""
        self._mover = mover
        self._in_files = in_files
        self._done = done
        # A batch must fit the lowest memory without evicting its own blocks.
        at_once = min(_MOST_AT_ONCE, reserve_blocks(memories[0].usual_blocks))
        keys = [published_keys(store) for store in memories]
        self._keys = np.unique(np.concatenate(keys), axis=0)
        self._waiting = [
            some[first : first + at_once] for some in keys for first in range(0, len(some), at_once)
        ]
        self._waiting.reverse()
        self._is_told = False
        self._is_going_on = False
        self._is_over = False

    def go_on(self) -> None:
        """Write the next batch; each batch calls this method again when it ends."""
        self._is_told = True
        if self._is_going_on:
            return  # a synchronous callback: the loop below continues
        self._is_going_on = True
        while self._is_told and self._waiting and not self._is_over:
            self._is_told = False
            self._mover.keep(self._waiting.pop(), self.go_on, persistent=False)
        self._is_going_on = False
        if self._is_told:
            self.end()

    def end(self) -> None:
        """Stop, and report the result to ``done`` once."""
        if not self._is_over:
            self._is_over = True
            missing = len(self._keys) - self._in_files(self._keys)
            self._done(WrittenOut(len(self._keys), missing))


def published_keys(store: BlockStore) -> KeyArray:
    """Return the keys of all blocks in a store."""
    there = np.flatnonzero(states(store.used_table) == SlotState.PUBLISHED)
    keys: KeyArray = store.arrays.by_key.keys[there].view(np.uint8).reshape(-1, KEY_BYTES)
    return keys


class LowerTiers:
    """One or two tiers below the top tier, with the thread that moves their blocks."""

    def __init__(
        self, top: BlockStore, memory: MemoryBelow | None, nvme: NvmeTier | None, clock: Clock
    ) -> None:
        """``top`` is the tier that hosts reach; ``memory`` and then ``nvme`` lie below it."""
        self.memory, self.nvme = memory, nvme
        self._top = top
        self._clock = clock
        self._thread: TierWork | None = None
        self._tiers = [tier for tier in (memory, nvme) if tier is not None]
        self._notices = max(_NOTICES[tier.mode] for tier in self._tiers)
        if nvme is not None and nvme.budget is not None:
            self._notices = Notices.ALL
        self._upper = self._tiers[0].mover
        self._mover: Mover = self._upper
        if memory is not None and nvme is not None:
            self._mover = StackedMover(memory.store, memory.mover, nvme.mover)

    def start(self, on_death: Callable[[BaseException], None]) -> None:
        """Start the threads. If the tier thread fails, it calls ``on_death(error)``."""
        media = [self.memory.copies.fileno()] if self.memory is not None else []
        if self.nvme is not None:
            media.append(self.nvme.fileno())
        self.start_on(lambda tiers: TierThread(tiers, media, self._clock, on_death))

    def start_on(self, new_work: Callable[[TierStack], TierWork]) -> None:
        """Start the movers on a thread, or on a simulation's stand-in for one."""
        stack = TierStack(
            mover=self._mover,
            lowest=self._tiers[-1].mover,
            memories=[self._top, self.memory.store] if self.memory else [self._top],
            room=self._upper.room,
            files=self.nvme,
        )
        self._thread = new_work(stack)
        self._thread.start()
        if self.nvme is not None:
            self.nvme.start(self._thread.press)

    def new_lane(self, *, reads_files: bool = True) -> LaneTier:
        """Return a new lane's connection to the tier thread."""
        assert self._thread is not None
        reads = self.nvme.lane_reads if self.nvme is not None and reads_files else None
        room = self._upper.room.new_lane()
        return LaneTier(
            self._thread, room, reserve_bytes(self._top), self._notices, self._clock, reads
        )

    def submit[T](self, request: Request[T], answer: Answer[T]) -> None:
        """Pass a request to the tier thread; any thread may call."""
        assert self._thread is not None
        self._thread.submit(request, answer)

    def press(self) -> None:
        """Give the tier thread a turn, in which it follows compaction; any thread may call."""
        assert self._thread is not None
        self._thread.press()

    def counters(self) -> dict[str, int]:
        """Return all counters, each prefixed with its tier's name."""
        return {name: value for tier in self._tiers for name, value in tier.counters().items()}

    def write_out(self) -> None:
        """Copy memory-only blocks to nvme within ``write_out_ms``. STOREs must have stopped."""
        if self.nvme is None or self._thread is None or self.nvme.write_out_ms == 0:
            return
        memories = [self.memory.store, self._top] if self.memory is not None else [self._top]
        ended = threading.Event()

        def done(result: WrittenOut) -> None:
            _log_result(result)
            ended.set()

        work = WriteOut(self._mover, memories, self.nvme.count, done)
        self._thread.call(work.go_on)
        if not ended.wait(self.nvme.write_out_ms / 1000):
            self._thread.call(work.end)
            ended.wait(_ANSWER_S)

    def close(self) -> None:
        """Stop the threads and release the directories; written blocks stay on disk."""
        if self.nvme is not None:
            self.nvme.stop_compaction()
        if self._thread is not None:
            self._thread.stop()
        if self.memory is not None:
            self.memory.close()
        if self.nvme is not None:
            self.nvme.close()


def _log_result(result: WrittenOut) -> None:
    if result.missing:
        _log.warning(
            "%d of %d blocks in memory are not in files and are lost; raise "
            "nvme.write_out_ms or nvme.capacity_bytes",
            result.missing,
            result.blocks,
        )
    else:
        _log.info("all %d blocks in memory are in files", result.blocks)
