"""A member's compiled threads: some send and some fetch on each transport, and one looks up."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections import Counter
from collections.abc import Mapping
from functools import partial

from dpu_agent.base.supervisor import Loop
from dpu_agent.cluster.directory.lookups.thread import LookupThread
from dpu_agent.cluster.directory.routes import LaneBoard, Routes
from dpu_agent.cluster.fetching._sender_kernels import MOST_SESSIONS
from dpu_agent.cluster.fetching.checkup import Checkup
from dpu_agent.cluster.fetching.fetcher import DEPTH, Fetcher
from dpu_agent.cluster.fetching.holder import Holder, SendingLane
from dpu_agent.cluster.fetching.opening import PeerDevices, Resources, fetched_into
from dpu_agent.cluster.fetching.path_check import PathCheck
from dpu_agent.cluster.fetching.peer_lanes import PeerLanes
from dpu_agent.cluster.fetching.sender import Sender
from dpu_agent.cluster.fetching.transport_choice import TransportChoice
from dpu_agent.cluster.protocol.membership.timing import TIMINGS
from dpu_agent.cluster.transport.edge import Edge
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
from dpu_agent.security.upkeep import follow_rejections
from kvlane.transport.verbs.protocols import Device
from kvlane.transport.verbs.transports import RDMA, TCP, UDP

_log = logging.getLogger(__name__)


class RdmaPath:
    """The ``DataPath`` of a real agent."""

    def __init__(self, parts: AgentParts, resources: Resources, edge: Edge) -> None:
        config, agent, tiers = parts.config(), parts.agent, parts.tiers
        self._parts, self._agent, self._edge, self._loop = parts, agent, edge, parts.loop
        blocks, most = tiers.ports[0], config.cluster.max_peer_sessions
        self._encrypts = encrypts = config.security.encrypts
        board = WantBoard(2 * most)  # one lane may open a route before another has closed one
        self._board = LaneBoard(board)
        self._fetching: dict[str, PeerLanes[Lane]] = {}
        self._sending: dict[str, PeerLanes[SendingLane]] = {}
        for transport, devices in resources.devices.items():
            self._add_transport(transport, devices, most)
        holder = Holder(edge, parts.blocks, self._sending)
        self._routes = Routes(edge.node, board, blocks.store.shape.capacity_bytes)
        edge.call_before_flush(lambda: self._routes.follow(edge.now_ns()))
        self._lookups = self._start_lookups(resources.sockets.udp)
        checks = {
            name: PathCheck(lanes.first, protects=encrypts(name))
            for name, lanes in self._fetching.items()
        }
        self._choice = choice = TransportChoice(edge, checks)
        limits = AgeLimits(parts.sources, config.max_ages_s())

        def terms_of(transport: str, owner: int) -> SessionTerms:
            max_age_s = limits.of_owner(owner)
            return SessionTerms(is_peer=True, max_age_s=max_age_s, protects=encrypts(transport))

        self._fetcher = Fetcher(edge, self._fetching, choice, self._routes, most, terms_of)
        self._checkup = Checkup(edge, choice, config.cluster.seeds, TIMINGS[config.cluster.network])
        self.fetch, self.restrict_fetches = self._fetcher.fetch, self._fetcher.restrict
        self.await_sends, self.end_sessions = holder.await_sends, holder.end_sessions
        self.restrict_sends = holder.restrict_sends
        self.doubt = self._checkup.doubt

    def _add_transport(self, transport: str, devices: PeerDevices, most_sessions: int) -> None:
        self._agent.nic_ports.add(devices.fetching)
        self._agent.nic_ports.add(devices.sending)
        new_sender = partial(self._new_sender, transport)
        self._sending[transport] = PeerLanes(new_sender, devices.sending, devices, MOST_SESSIONS)
        self._fetching[transport] = PeerLanes(
            self._new_lane, devices.fetching, devices, most_sessions
        )

    def _new_sender(self, transport: str, device: Device, most_sessions: int) -> SendingLane:
        blocks = self._parts.tiers.ports[0]
        sender = Sender(device, blocks, most_sessions, protects=self._encrypts(transport))
        worker = DataWorker(sender, spin_ns=0, on_death=self._agent.report_worker_death)
        if transport == UDP:  # as with lanes, the others start with their first session
            worker.start()
        return SendingLane(sender, worker, device)

    def _new_lane(self, device: Device, most_sessions: int) -> Lane:
        tiers, customers = self._parts.tiers, self._parts.sources.customers
        lane = Lane(
            fetched_into(tiers.ports[0], device),
            SessionsConfig(most_sessions, DEPTH),
            boot_id=self._agent.boot_id,
            spin_ns=0,
            on_failure=self._note_failure,
            on_death=self._agent.report_worker_death,
            tier=tiers.lower.new_lane(reads_files=False) if tiers.lower else None,
        )
        # Fetched blocks get the shares of their customers, but take no turns and meet no quota.
        lane.add_fairness(Fairness(FairnessConfig(turns="never"), customers=customers))
        lane.worker.call(partial(lane.server.join, self._board, lane.worker.wake_fd)).result()
        return lane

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
        """Connect the hosts' lanes to the board of wants."""
        await self._agent.defer_to(defer, self._routes.board)

    async def stop(self) -> None:
        """Stop all threads."""
        if self._lookups is not None:
            await asyncio.to_thread(self._lookups.stop)
        for sending in self._sending.values():
            await asyncio.to_thread(sending.stop)
        for fetching in self._fetching.values():
            await asyncio.to_thread(fetching.stop)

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
        senders = [each for lanes in self._sending.values() for each in lanes.opened]
        return counts + Counter(
            wants_total=int(board["sent_wants"]),
            fetched_blocks_total=int(self._board.record["fetched_blocks"]),
            hits_total=int(board["hits"]),
            misses_total=int(board["misses"]),
            sent_blocks_total=sum(each.sender.wanted_blocks for each in senders),
        )

    async def _packet_counters(self) -> Counter[str]:
        """The counters of the member's port and of its devices."""
        counters = self._edge.node.mail.counts + self.counts()
        for transport, fetching in self._fetching.items():
            lanes: list[Lane | SendingLane] = [*fetching.opened, *self._sending[transport].opened]
            for lane in lanes[:1] if transport == RDMA else lanes:  # those of RDMA share a port
                if transport == TCP:  # any thread may read these, so no resting lane wakes
                    counters.update(lane.device.counters())
                else:
                    counters.update(await read_counters(lane.device, lane.worker))
        return counters

    def _note_failure(self, session_id: int, reason: str) -> None:
        self._loop.call_soon_threadsafe(self._fetcher.note_failure, session_id, reason)
