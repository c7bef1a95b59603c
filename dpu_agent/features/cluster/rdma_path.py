"""A member's compiled threads: one sends its blocks, one takes those of others, one looks up."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import Counter
from collections.abc import Mapping
from functools import partial

from dpu_agent.base.supervisor import Loop
from dpu_agent.config import SessionsConfig
from dpu_agent.core.feature import AgentParts
from dpu_agent.core.lane import Lane
from dpu_agent.data.deferred import Defer
from dpu_agent.data.wants import WantBoard
from dpu_agent.data.worker import DataWorker
from dpu_agent.features.cluster.checkup import Checkup
from dpu_agent.features.cluster.edge import Edge
from dpu_agent.features.cluster.fetcher import DEPTH, Fetcher
from dpu_agent.features.cluster.holder import Holder
from dpu_agent.features.cluster.lookups.thread import LookupThread
from dpu_agent.features.cluster.opening import Resources, fetched_into
from dpu_agent.features.cluster.path_check import PathCheck
from dpu_agent.features.cluster.routes import Routes
from dpu_agent.features.cluster.sender import Sender
from dpu_agent.security.upkeep import follow_rejections
from kvlane.cluster.timing import TIMINGS

_log = logging.getLogger(__name__)


class RdmaPath:
    """The ``DataPath`` of a real agent."""

    def __init__(self, parts: AgentParts, resources: Resources, edge: Edge) -> None:
        config, agent, tiers = parts.config(), parts.agent, parts.tiers
        self._agent, self._edge, self._loop = agent, edge, parts.loop
        blocks, most = tiers.ports[0], config.cluster.max_peer_sessions
        self._sending_nic, protects = resources.sending, config.security.requires_psp()
        agent.nic_ports.add(resources.sending)
        agent.nic_ports.add(resources.fetching)
        self._sender = sender = Sender(resources.sending, blocks, protects=protects)
        self._lane = Lane(
            fetched_into(blocks, resources.fetching),
            SessionsConfig(most, DEPTH),
            boot_id=agent.boot_id,
            spin_ns=0,
            on_failure=self._note_failure,
            on_death=agent.report_worker_death,
            tier=tiers.lower.new_lane() if tiers.lower else None,
        )
        self._sending = DataWorker(sender, spin_ns=0, on_death=agent.report_worker_death)
        holder = Holder(edge, parts.blocks, sender, self._sending)
        self._sending.start()
        self._routes = Routes(edge.node, WantBoard(most), blocks.store.shape.capacity_bytes)
        edge.before_flush.append(lambda: self._routes.follow(edge.now_ns()))
        self._lookups = self._start_lookups(resources.sockets.udp)
        self._fetcher = Fetcher(edge, self._lane, self._routes, most, protects=protects)
        path = PathCheck(self._lane, protects=protects)
        self._checkup = Checkup(edge, path, config.cluster.seeds, TIMINGS[config.cluster.network])
        self.fetch = self._fetcher.fetch
        self.await_sends, self.end_sessions = holder.await_sends, holder.end_sessions
        self.doubt, self.causes = self._checkup.doubt, self._checkup.causes

    def _start_lookups(self, gossip: socket.socket) -> LookupThread | None:
        edge, routes = self._edge, self._routes
        routes.follow(edge.now_ns())
        try:
            thread = LookupThread(routes.lookups, routes.board, gossip, edge.random)
        except OSError as error:
            _log.warning("lookups at other members run in Python, which is slow: %s", error)
            return None
        edge.node.roster.announce(edge.now_ns(), answers_lookups=True)
        return thread

    async def start(self, defer: Defer) -> None:
        """Connect all lanes to the board of wants."""
        lane, board = self._lane, self._routes.board
        lane.worker.call(partial(lane.server.join, board, lane.worker.wake_fd))
        await self._agent.defer_to(defer, board)

    async def stop(self) -> None:
        """Stop all threads."""
        if self._lookups is not None:
            await asyncio.to_thread(self._lookups.stop)
        await asyncio.to_thread(self._sending.stop)
        await asyncio.to_thread(self._lane.stop)

    def loops(self) -> Mapping[str, Loop]:
        """Return the checkup, the audit of rejected packets, and the lookup thread."""
        rejections = self._agent.guard, self._packet_counters, Counter[str]()
        return {
            "checkup": self._checkup.keep_checking,
            "rejected gossip": partial(follow_rejections, *rejections),
            **({"lookups": self._lookups.thread.watch} if self._lookups else {}),
        }

    def counts(self) -> Counter[str]:
        """Return the figures of the wants and the lookups."""
        board = self._routes.board.record
        return self._routes.lookups.counts() + Counter(
            wants_total=int(board["sent_wants"]),
            fetched_blocks_total=int(board["fetched_blocks"]),
            hits_total=int(board["hits"]),
            misses_total=int(board["misses"]),
            sent_blocks_total=self._sender.wanted_blocks,
        )

    async def _packet_counters(self) -> Counter[str]:
        """The counters of the member's port and of its two NICs."""
        counters, lane = self._edge.node.mail.counts + self.counts(), self._lane
        for worker, nic in ((lane.worker, lane.device), (self._sending, self._sending_nic)):
            counters.update(await asyncio.wrap_future(worker.call(nic.counters)))
        return counters

    def _note_failure(self, session_id: int, reason: str) -> None:
        self._loop.call_soon_threadsafe(self._fetcher.note_failure, session_id, reason)
