"""A member's sending or fetching lanes of one transport, and the choice among them.

Only the first lane exists from the start, and it has room for all sessions. A further one opens
when each has a session, takes at most an even share, and rests while it has none.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Callable, Hashable
from concurrent.futures import Future
from contextlib import ExitStack, asynccontextmanager, closing
from typing import Protocol

from dpu_agent.cluster.fetching.opening import PeerDevices
from dpu_agent.data.set_up import SetUpThreads
from dpu_agent.data.worker import DataWorker
from kvlane.errors import KvlaneError
from kvlane.transport.verbs.protocols import Device

_log = logging.getLogger(__name__)


class PeerLane(Protocol):
    """A device with the thread that drives it."""

    @property
    def worker(self) -> DataWorker:
        """That thread."""

    def stop(self) -> None:
        """Stop the thread; the device is not used afterwards."""


class PeerLanes[T: PeerLane]:
    """All methods but ``stop`` belong to the agent's loop."""

    def __init__(
        self,
        new_lane: Callable[[Device, int], T],
        first: Device,
        devices: PeerDevices,
        most_sessions: int,
    ) -> None:
        """``new_lane`` takes a device and the most sessions, and may run in any thread."""
        self._new_lane, self._open_device = new_lane, devices.open_further
        self.most = devices.lanes
        self._share = math.ceil(most_sessions / self.most)
        self.first = new_lane(first, most_sessions)
        self.opened = [self.first]
        self._peers: list[list[Hashable]] = [[] for _ in range(self.most)]
        """The peer of each session, for each lane."""
        self._further: dict[int, Future[T]] = {}
        self._watchers: list[Callable[[T], None]] = []
        self._set_up = SetUpThreads()
        self._undo = ExitStack()

    def watch(self, watcher: Callable[[T], None]) -> None:
        """Tell a function of each lane, before its first session."""
        self._watchers.append(watcher)
        for lane in self.opened:
            watcher(lane)

    @asynccontextmanager
    async def place(self, peer: Hashable) -> AsyncIterator[T]:
        """Count a session in the lane that has the fewest of this peer, and then of all peers."""
        peers = self._peers
        free = [at for at, each in enumerate(peers) if at == 0 or len(each) < self._share]
        index = min(free, key=lambda at: (peers[at].count(peer), len(peers[at])))
        peers[index].append(peer)
        lane = self.first
        try:
            if index:
                lane = await self._lane_at(index)
            lane.worker.rest(False)
            yield lane
        finally:
            peers[index].remove(peer)
            lane.worker.rest(lane is not self.first and not peers[index])

    async def _lane_at(self, index: int) -> T:
        """Return a further lane, or the first one if it cannot open."""
        opening = self._further.get(index)
        try:
            if opening is None or (opening.done() and opening.exception()):
                opening = self._further[index] = self._set_up.start(self._open)
            lane = await asyncio.wrap_future(opening)
        except (KvlaneError, OSError, MemoryError) as error:
            _log.warning("a peer session takes the first lane, because no other opens: %s", error)
            return self.first
        if lane not in self.opened:
            self.opened.append(lane)
            for watcher in self._watchers:
                watcher(lane)
        return lane

    def _open(self) -> T:
        """Open a device and its lane. An RDMA port that recovers lets this wait for long."""
        with ExitStack() as undo:
            device = undo.enter_context(closing(self._open_device()))
            lane = self._new_lane(device, self._share)
            undo.callback(lane.stop)
            lane.worker.rest(True)
            lane.worker.start()
            self._undo.push(undo.pop_all())
        return lane

    def stop(self) -> None:
        """Stop all lanes, and close the further devices. This blocks its thread."""
        self._set_up.join()
        self._undo.close()
        self.first.stop()
