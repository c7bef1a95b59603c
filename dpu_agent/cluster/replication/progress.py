"""The blocks that a drain or a repair has before it, and the time that they will take.

Invariants:
- The two samples of the speed are in order, and neither is ahead of the blocks that are done. So
  the speed is never negative.
"""

from __future__ import annotations

from collections.abc import Callable

_RECENT_S = 60.0
"""The speed is that of the last one or two such spans, since some blocks need no transfer."""


class Progress:
    """All its figures are 0 while no work runs."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self.reset(0)

    def _assert_invariants(self) -> None:
        assert self._older[0] <= self._newer[0]
        assert 0 <= self._older[1] <= self._newer[1] <= self._done

    def reset(self, blocks: int) -> None:
        """Begin work on so many blocks, or end it with 0."""
        self._blocks, self._done = blocks, 0
        self._older = self._newer = self._now_s(), 0

    def advance(self, blocks: int) -> None:
        """Count blocks as done."""
        self._done += blocks
        if self._now_s() >= self._newer[0] + _RECENT_S:
            self._older, self._newer = self._newer, (self._now_s(), self._done)
        self._assert_invariants()

    @property
    def remaining_blocks(self) -> int:
        """The number of blocks that are not done."""
        return max(0, self._blocks - self._done)

    @property
    def remaining_s(self) -> float:
        """The time for those at the recent speed; 0 until a block is done."""
        since_s, done_then = self._older
        if self._done == done_then:
            return 0
        return self.remaining_blocks * (self._now_s() - since_s) / (self._done - done_then)
