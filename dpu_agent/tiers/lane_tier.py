"""The connection between one lane and the tier thread."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial

from dpu_agent.cache._store_kernels import Statuses
from dpu_agent.data.server import CapsuleServer
from dpu_agent.data.state import Notices
from dpu_agent.data.tiering.awaited import NONE_REFUSED, NONE_REMOVED, AwaitedBlocks
from dpu_agent.data.tiering.room_queue import RoomClient
from dpu_agent.data.tiering.ssd_reader import SsdReader
from dpu_agent.data.worker import DataWorker, WorkerDeadError
from dpu_agent.tiers.lower_tier import Mask
from dpu_agent.tiers.requests import Delete, Deletion, Expire, Persist, Promote, Release
from dpu_agent.tiers.ssd.lane_reads import LaneReads
from dpu_agent.tiers.thread import TierWork
from kvlane.base.seams import Clock
from kvlane.capsule import KeyArray, Opcode

_log = logging.getLogger(__name__)


class LaneTier:
    """Passes a lane's deferred commands to the tier thread, and resumes them on the lane."""

    def __init__(
        self,
        thread: TierWork,
        room: RoomClient,
        low_water_bytes: int,
        notices: Notices,
        clock: Clock,
        reads: LaneReads | None = None,
    ) -> None:
        """With ``reads``, the lane reads sound blocks from SSD by itself."""
        self._reads = reads
        self._reader: SsdReader | None = None
        self._thread = thread
        self.room = room
        self.notices = notices
        self._clock = clock
        self._server: CapsuleServer | None = None
        self._worker: DataWorker | None = None
        self.low_water_bytes = low_water_bytes

    def attach(self, server: CapsuleServer, worker: DataWorker) -> None:
        """Set the server and worker that resume commands; call before the worker starts."""
        self._server, self._worker = server, worker
        if self._reads is not None:
            self._reader = self._reads.new_reader(server.most_commands, worker.wake_fd)
        if self._reader is not None:
            server.read_by(self._reader)

    def close(self) -> None:
        """Leave the room queue and wait for the lane's reads; its worker has stopped or died."""
        self.room.withdraw()
        if self._reader is not None:
            self._reader.close()

    def notice(self, chain: KeyArray) -> None:
        """Report a MATCH's chain for prefetching."""
        self._thread.notice(chain)

    def take(self, awaited: AwaitedBlocks) -> None:
        """Pass a command to the tier thread, which resumes it when its work is done."""
        resume = partial(self._resume, awaited)

        def end_delete(deletion: Deletion, release: Release) -> None:
            resume(release, succeeded=deletion.is_durable, removed=deletion.removed)

        def end_promote(refusals: Statuses, release: Release) -> None:
            resume(release, refusals=refusals)

        if awaited.max_age_s:
            expire = Expire(awaited.keys, awaited.max_age_s)
            self._thread.submit(expire, lambda _, release: resume(release))
        elif awaited.opcode is Opcode.DELETE:
            self._thread.submit(Delete(awaited.keys), end_delete)
        elif awaited.opcode is Opcode.STORE:
            self._thread.submit(Persist(awaited.keys), lambda _, release: resume(release))
        else:
            self._thread.submit(Promote(awaited.keys), end_promote)

    def delete(self, keys: KeyArray, done: Callable[[], None]) -> None:
        """Delete blocks for the agent itself; ``done`` runs in the tier thread."""
        self._thread.submit(Delete(keys), lambda _deletion, _no_pins: done())

    def _resume(
        self,
        awaited: AwaitedBlocks,
        then: Callable[[], None],
        *,
        succeeded: bool = True,
        removed: Mask = NONE_REMOVED,
        refusals: Statuses = NONE_REFUSED,
    ) -> None:
        """Queue the command's resumption on its lane; runs in the tier thread."""
        assert self._worker is not None

        def go_on() -> None:
            assert self._server is not None
            self._server.resume(
                awaited, self._clock(), succeeded=succeeded, removed=removed, refusals=refusals
            )

        try:
            future = self._worker.call(go_on)
        except WorkerDeadError:
            then()  # the worker's sessions have ended too
        else:
            future.add_done_callback(partial(_end, then))


def _end(then: Callable[[], None], future: Future[None]) -> None:
    """Log a failed resumption, which no other code would see, and call ``then``."""
    error = future.exception()
    if error is not None and not isinstance(error, WorkerDeadError):
        _log.error("a command that waited for a lower tier could not be answered", exc_info=error)
    then()
