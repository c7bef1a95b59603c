"""The lane of each session. All calls come from the agent's loop."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from dpu_agent.base.interface import Applicant
from dpu_agent.core.lane import Lane
from dpu_agent.core.nic_ports import NicPorts
from kvlane.base.seams import Clock
from kvlane.errors import CapacityError, VerbsError
from kvlane.transport.verbs.endpoint import PortAddress
from kvlane.transport.verbs.health import WatchedDevice
from kvlane.transport.verbs.protocols import QpEndpoint

_log = logging.getLogger(__name__)


class SessionLanes:
    """Assigns sessions to lanes, and tells the ports which paths have failed."""

    def __init__(self, ports: NicPorts, clock: Clock) -> None:
        self._ports = ports
        self.clock = clock
        self.nvme: list[Lane] = []
        """The lanes of NVMe hosts, whose sessions are open in all of them."""
        self.of: dict[int, Lane] = {}
        self._gid_of: dict[int, bytes] = {}

    def candidates(self, who: Applicant, host: QpEndpoint) -> list[Lane]:
        """Return the lanes that may reach a host, the best first."""
        if who.is_nvme_host:
            return self.nvme[:1]
        address = PortAddress(host.gid, host.lid)
        if lanes := self._ports.lanes_for(address, self.clock(), who.transport):
            return lanes
        raise CapacityError("the agent's NIC has failed; see its status, and connect again later")

    def beside(self, lane: Lane) -> list[Lane]:
        """Return the lanes that a session's further flows may take: all of this lane's port."""
        return self._ports.lanes_beside(lane)

    def sharing(self, lane: Lane) -> list[Lane]:
        """Return all lanes in which the sessions of this one are open."""
        return self.nvme if lane in self.nvme else [lane]

    async def run_with[T](self, lane: Lane, function: Callable[[Lane], T]) -> T:
        """Run a function in those lanes, before any later one; return the first result."""
        calls = [each.worker.call(partial(function, each)) for each in self.sharing(lane)]
        return (await asyncio.gather(*map(asyncio.wrap_future, calls)))[0]

    def close_soon(self, lane: Lane, session_id: int) -> None:
        """Have those lanes close a session."""
        for each in self.sharing(lane):
            each.worker.call(partial(each.server.close, session_id))

    async def open_in_first[T](
        self,
        lanes: list[Lane],
        session_id: int,
        gid: bytes,
        open_in: Callable[[Lane], Awaitable[T]],
    ) -> T:
        """Open a session in the first of these lanes whose port reaches the host."""
        lane, *others = lanes
        lane.sessions += 1
        self.of[session_id] = lane
        self._gid_of[session_id] = gid
        try:
            opened = await open_in(lane)
        except BaseException as error:
            is_wanted = session_id in self.of  # else it was closed meanwhile
            if is_wanted:
                self.avoid(*self.leave(session_id))
            # After a cancellation the open may still run; this close runs after it.
            self.close_soon(lane, session_id)
            if not (others and is_wanted and isinstance(error, VerbsError)):
                raise
            _log.warning("sessions/%d tries another port: %s", session_id, error)
            return await self.open_in_first(others, session_id, gid, open_in)
        if isinstance(lane.device, WatchedDevice):
            _log.info("sessions/%d uses %s", session_id, lane.device.port_name)
        return opened

    def move(self, session_id: int, lane: Lane) -> None:
        """Count a session in the lane of the flow that has become its oldest."""
        self.of[session_id].sessions -= 1
        self.of[session_id] = lane
        lane.sessions += 1

    def leave(self, session_id: int) -> tuple[Lane, bytes]:
        """Remove a session's assignment; return its lane and its host's GID."""
        lane = self.of.pop(session_id)
        lane.sessions -= 1
        return lane, self._gid_of.pop(session_id)

    def avoid(self, lane: Lane, gid: bytes) -> None:
        """Give a host other ports than this lane's for a while."""
        self._ports.avoid(gid, lane, self.clock())
