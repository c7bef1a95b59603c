"""The drain that operators ask for. It is a task of the member, which callers only watch."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass

from dpu_agent.cluster.replication.handover import HandedOver
from dpu_agent.cluster.transport.edge import Edge
from kvlane.errors import TransferError


@dataclass(slots=True)
class _Run:
    task: asyncio.Task[HandedOver]
    leaves: bool
    successor: _Run | None = None
    """The leave that has taken its place, and its callers."""


class Drain:
    """One runs at a time. Its result is kept until the next one begins, or it is cancelled."""

    def __init__(self, edge: Edge) -> None:
        self._edge = edge
        self._run: _Run | None = None

    def covers(self, *, leaves: bool) -> bool:
        """Return whether a drain runs that does all that is asked. A leave needs more copies."""
        return self._run is not None and not self._run.task.done() and self._run.leaves >= leaves

    def begin(self, work: Callable[[], Awaitable[HandedOver]], *, leaves: bool) -> None:
        """Start a drain, in the place of a running one."""
        former = self._run if self._run is not None and self._run.task.cancel() else None

        async def follow() -> HandedOver:
            if former is not None:
                await asyncio.wait([former.task])
            return await work()

        self._run = _Run(self._edge.spawn(follow()), leaves)
        if former is not None:
            former.successor = self._run

    async def result(self) -> HandedOver:
        """Wait for the drain, which goes on if the caller is cancelled."""
        run = self._run
        while run is not None:
            await asyncio.wait([run.task])
            if run.successor is None and not run.task.cancelled():
                return run.task.result()
            run = run.successor
        raise TransferError("the drain was cancelled, or the agent stops; drain it again")

    def cancel(self) -> None:
        """End the drain with its offers, and forget its result."""
        if self._run is not None:
            self._run.task.cancel()
        self._run = None

    def figures(self) -> dict[str, int]:
        """The state and the result, by the names in ``counters.py``; those of 0 may be absent."""
        if self._run is None:
            return {}
        if not (task := self._run.task).done():
            return {"drain_running": 1}
        if task.cancelled() or task.exception() is not None:
            return {"drain_failed": 1}
        counts = task.result()
        return {
            "drain_finished": 1,
            "drain_handed_blocks": counts.taken,
            "drain_left_blocks": counts.left,
            "drain_left_persistent_blocks": counts.left_persistent,
            "drain_left_conversations": counts.left_conversations,
        }
