"""A member's compiled threads: one sends and one fetches on each transport, and one looks up."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import Counter
from collections.abc import Mapping
from functools import partial

from dpu_agent.base.supervisor import Loop
from dpu_agent.cluster.membership.timing import TIMINGS
from dpu_agent.config import SessionsConfig
from dpu_agent.core.block_ages import AgeLimits
from dpu_agent.core.feature import AgentParts
from dpu_agent.core.lane import Lane, read_counters
from dpu_agent.data.fairness.config import FairnessConfig
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.data.fairness.terms import SessionTerms
from dpu_agent.data.remote.deferred import Defer
from dpu_agent.data.remote.wants import WantBoard
from dpu_agent.data.worker import DataWorker
from dpu_agent.features.cluster.directory.lookups.thread import LookupThread
from dpu_agent.features.cluster.directory.routes import LaneBoard, Routes
from dpu_agent.features.cluster.fetching.checkup import Checkup
from dpu_agent.features.cluster.fetching.fetcher import DEPTH, Fetcher
from dpu_agent.features.cluster.fetching.holder import Holder, SendingPort
from dpu_agent.features.cluster.fetching.opening import DevicePair, Resources, fetched_into
from dpu_agent.features.cluster.fetching.path_check import PathCheck
from dpu_agent.features.cluster.fetching.sender import Sender
from dpu_agent.features.cluster.fetching.transport_choice import TransportChoice
from dpu_agent.features.cluster.transport.edge import Edge
from dpu_agent.security.upkeep import follow_rejections
from kvlane.transport.verbs.transports import UDP

_log = logging.getLogger(__name__)


class RdmaPath:
    """The ``DataPath`` of a real agent."""

    def __init__(self, parts: AgentParts, resources: Resources, edge: Edge) -> None:
        config, agent, tiers = parts.config(), parts.agent, parts.tiers
        self._agent, self._edge, self._loop = agent, edge, parts.loop
        blocks, most = tiers.ports[0], config.cluster.max_peer_sessions
        encrypts = config.security.encrypts
        self._devices = resources.devices
        self._lanes: dict[str, Lane] = {}
        self._ports: dict[str, SendingPort] = {}
        for transport, devices in self._devices.items():
            self._add_transport(parts, transport, devices)
        holder = Holder(edge, parts.blocks, self._ports)
        if UDP in self._ports:  # as with lanes, the others start with their first session
            self._ports[UDP].worker.start()
        board = WantBoard(most * len(self._lanes))
        self._boards = [LaneBoard(board, most * index) for index in range(len(self._lanes))]
        self._routes = Routes(edge.node, board, blocks.store.shape.capacity_bytes)
        edge.call_before_flush(lambda: self._routes.follow(edge.now_ns()))
        self._lookups = self._start_lookups(resources.sockets.udp)
        checks = {
            name: PathCheck(lane, protects=encrypts(name)) for name, lane in self._lanes.items()
        }
        self._choice = choice = TransportChoice(edge, checks)
        limits = AgeLimits(parts.sources, config.max_ages_s())

        def terms_of(transport: str, owner: int) -> SessionTerms:
            max_age_s = limits.of_owner(owner)
            return SessionTerms(is_peer=True, max_age_s=max_age_s, protects=encrypts(transport))

        self._fetcher = Fetcher(edge, self._lanes, choice, self._routes, most, terms_of)
        self._checkup = Checkup(edge, choice, config.cluster.seeds, TIMINGS[config.cluster.network])
        self.fetch = self._fetcher.fetch
        self.await_sends, self.end_sessions = holder.await_sends, holder.end_sessions
        self.restrict_sends = holder.restrict_sends
        self.doubt = self._checkup.doubt

    def _add_transport(self, parts: AgentParts, transport: str, devices: DevicePair) -> None:
        config, agent, tiers = parts.config(), parts.agent, parts.tiers
        for device in devices:
            agent.nic_ports.add(device)
        sender = Sender(
            devices.sending, tiers.ports[0], protects=config.security.encrypts(transport)
        )
        worker = DataWorker(sender, spin_ns=0, on_death=agent.report_worker_death)
        self._ports[transport] = SendingPort(sender, worker)
        self._lanes[transport] = Lane(
            fetched_into(tiers.ports[0], devices.fetching),
            SessionsConfig(config.cluster.max_peer_sessions, DEPTH),
            boot_id=agent.boot_id,
            spin_ns=0,
            on_failure=self._note_failure,
            on_death=agent.report_worker_death,
            tier=tiers.lower.new_lane() if tiers.lower else None,
        )
        # Fetched blocks get the shares of their customers, but take no turns and meet no quota.
        turnless = FairnessConfig(turns="never")
        self._lanes[transport].add_fairness(Fairness(turnless, customers=parts.sources.customers))

    def _start_lookups(self, gossip: socket.socket) -> LookupThread | None:
        edge, routes = self._edge, self._routes
        routes.follow(edge.now_ns())
        try:
            thread = LookupThread(routes.lookups, routes.board, gossip, edge.random)
        except OSError as error:
            _log.warning("lookups at other nodes run in Python, which is slow: %s", error)
            return None
        edge.node.roster.announce(edge.now_ns(), answers_lookups=True)
        return thread

    async def start(self, defer: Defer) -> None:
        """Connect all lanes to the board of wants."""
        for lane, board in zip(self._lanes.values(), self._boards, strict=True):
            lane.worker.call(partial(lane.server.join, board, lane.worker.wake_fd))
        await self._agent.defer_to(defer, self._routes.board)

    async def stop(self) -> None:
        """Stop all threads."""
        if self._lookups is not None:
            await asyncio.to_thread(self._lookups.stop)
        for port in self._ports.values():
            await asyncio.to_thread(port.worker.stop)
            await asyncio.to_thread(port.sender.set_up.join)
        for lane in self._lanes.values():
            await asyncio.to_thread(lane.stop)

    def causes(self) -> dict[str, str]:
        """Return the conditions of the ports and the transports."""
        return self._checkup.causes() | self._choice.causes()

    def loops(self) -> Mapping[str, Loop]:
        """Return the checkup, the audit of rejected packets, and the lookup thread."""
        rejections = self._agent.guard, self._packet_counters, Counter[str]()
        return {
            "checkup": self._checkup.keep_checking,
            "rejected gossip": partial(follow_rejections, *rejections),
            **({"lookups": self._lookups.thread.watch} if self._lookups else {}),
        }

    def counts(self) -> Counter[str]:
        """Return the figures of the peer sessions, the wants and the lookups."""
        board = self._routes.board.record
        counts = self._routes.lookups.counts() + self._fetcher.counts()
        return counts + Counter(
            wants_total=int(board["sent_wants"]),
            fetched_blocks_total=sum(int(each.record["fetched_blocks"]) for each in self._boards),
            hits_total=int(board["hits"]),
            misses_total=int(board["misses"]),
            sent_blocks_total=sum(port.sender.wanted_blocks for port in self._ports.values()),
        )

    async def _packet_counters(self) -> Counter[str]:
        """The counters of the member's port and of its devices."""
        counters = self._edge.node.mail.counts + self.counts()
        for transport, devices in self._devices.items():
            counters.update(await read_counters(devices.fetching, self._lanes[transport].worker))
            counters.update(await read_counters(devices.sending, self._ports[transport].worker))
        return counters

    def _note_failure(self, session_id: int, reason: str) -> None:
        self._loop.call_soon_threadsafe(self._fetcher.note_failure, session_id, reason)
