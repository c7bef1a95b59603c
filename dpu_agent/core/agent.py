"""The agent, which connects the control plane's sessions to the lanes that serve them.

It runs on one asyncio loop. It sends data path work to a lane's worker and awaits the result; the
workers post their reports back to the loop.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import (
    AsyncGenerator,
    Awaitable,
    Callable,
    Coroutine,
    Iterable,
    Mapping,
    Sequence,
)
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

from dpu_agent.base import descriptors
from dpu_agent.base.conditions import Conditions
from dpu_agent.base.interface import (
    AgentStats,
    Applicant,
    OpenedSession,
    RemoteRegion,
    SessionNews,
)
from dpu_agent.base.mirrored_file import MirroredFiles
from dpu_agent.base.supervisor import Supervisor
from dpu_agent.base.tenant_names import UnmatchedEntries
from dpu_agent.cache.policy.base import ANYBODY
from dpu_agent.config import DEFAULT_SPIN_US, AgentConfig, SessionsConfig
from dpu_agent.core.generations import Generations
from dpu_agent.core.lane import Lane
from dpu_agent.core.lanes import LaneParts, Lanes
from dpu_agent.core.load_meter import LoadMeter
from dpu_agent.core.nic_ports import NicPorts, Readings
from dpu_agent.core.refused_commands import RefusedCommands
from dpu_agent.core.replicas import Replicas
from dpu_agent.core.reports import Reports
from dpu_agent.core.session_flows import SessionFacts, SessionFlows
from dpu_agent.core.session_lanes import SessionLanes
from dpu_agent.core.session_transports import SessionTransports
from dpu_agent.core.sessions import HostSession, SessionTable, refusal_noted
from dpu_agent.data.blocks import Blocks
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.data.remote.deferred import Defer
from dpu_agent.data.remote.wants import WantBoard
from dpu_agent.data.set_up import SessionQueues
from dpu_agent.data.worker import WorkerDeadError
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.opening import Offload
from dpu_agent.offload.pipelines import Pipeline
from dpu_agent.security.guard import ANONYMOUS, Guard
from dpu_agent.tenants.traffic import TenantRows
from dpu_agent.tiers.lower_tiers import LowerTiers
from kvlane.base.seams import Clock
from kvlane.capsule import KeyArray
from kvlane.codecs.cache_layout import CacheLayout
from kvlane.errors import PermissionDeniedError, SessionNotFoundError, VerbsError
from kvlane.namespace import Namespace
from kvlane.transport.verbs.health import WatchedDevice
from kvlane.transport.verbs.protocols import Device, QpEndpoint

_QUIET_S = 0.05
_PORTS_EVERY_S = 0.5
_log = logging.getLogger(__name__)


async def _admit_at_once() -> None:
    """The gate of an agent outside a cluster."""


def _names_of(devices: Sequence[Device]) -> str:
    """Name each port of RDMA devices once. The first lane of a software NIC stands for all."""
    names = {each.port_name: each.name for each in devices if isinstance(each, WatchedDevice)}
    return "; ".join(names.values()) or devices[0].name


class Agent:
    """Implements ``dpu_agent.base.interface.AgentCore``. The caller closes the devices."""

    def __init__(  # noqa: PLR0913 - most are optional keywords
        self,
        ports: Sequence[Blocks],
        limits: SessionsConfig,
        *,
        boot_id: bytes,
        clock: Clock,
        spin_us: int = DEFAULT_SPIN_US,
        lower: LowerTiers | None = None,
        owner_of: Callable[[Namespace], int] = lambda _: ANYBODY,
        offload: Offload | None = None,
        guard: Guard | None = None,
        fairness: Fairness | None = None,
        supervisor: Supervisor | None = None,
        generations: Generations | None = None,
    ) -> None:
        """Call this on the loop that will use the agent. ``boot_id`` is new at every start.

        Each of ``ports`` gets a lane. The agent starts and closes the ``lower`` tiers.
        ``owner_of(namespace)`` returns the owner of the blocks that a session stores.
        """
        self._lower, self._owner_of = lower, owner_of
        self.guard, self._fairness = guard or Guard(), fairness
        self._offload = offload or Offload(OffloadConfig())
        self.accelerators = self._offload.accelerators
        self._limits = limits
        self.boot_id = boot_id
        self._devices = [blocks.pool.device for blocks in ports]
        self.max_queue_depth = limits.max_queue_depth
        self.max_block_bytes = ports[0].store.block_bytes
        self._loop = asyncio.get_running_loop()
        # A session id is 31 bits of the boot id and a 32-bit count, so it fits a signed word.
        id_base = int.from_bytes(boot_id[:4], "big") >> 1 << 32
        self._table = SessionTable(max_sessions=limits.most_sessions(), id_base=id_base)
        self._graces: dict[int, asyncio.TimerHandle] = {}
        self._background: set[asyncio.Task[None]] = set()
        self._tenants, self._refusals = TenantRows(), self.guard.refused_sessions
        files = lower.nvme if lower else None
        self.supervisor = supervisor or Supervisor()
        self.conditions = Conditions(
            files.health if files else None, self.supervisor, self.is_draining
        )
        self._unmatched = UnmatchedEntries()
        self.conditions.sources += self._unmatched.causes, self._offload.causes, self.guard.troubles
        self.replicas = Replicas()
        self.generations = generations or Generations()
        self.mirrored = MirroredFiles()
        self.mirrored.each += (
            self._offload.needed_keys.file,
            self._offload.needed_keys.log,
            self.generations.file,
        )
        if (key_directory := self._offload.key_directory) is not None:
            self.mirrored.each.append(key_directory.files)
        if files is not None:
            self.mirrored.each.append(files.discards.file)
        self.refused = RefusedCommands(
            self.guard,
            lambda: self.reports.tenants.entries,
            self.max_block_bytes,
            lambda: files is not None or self.await_admission is not _admit_at_once,
        )
        self.conditions.sources += self.refused.causes, self.mirrored.causes
        self.await_admission: Callable[[], Awaitable[None]] = _admit_at_once
        """The gate of all hosts. A member's raises while it withholds its blocks."""
        self._await_keys: Callable[[str], Awaitable[None]] | None = None
        self.worker_death: asyncio.Future[BaseException] = self._loop.create_future()
        """Receives the error when a data worker dies, which ends the agent."""
        self.purge: Callable[[KeyArray], Coroutine[Any, Any, bool]] | None = None
        shared = LaneParts(
            boot_id=boot_id,
            limits=limits,
            lower=lower,
            offload=self._offload,
            fairness=fairness,
            on_report=self.refused.note_command,
            on_failure=self._report_failure,
            on_death=self.report_worker_death,
        )
        self.lanes = Lanes(ports, shared, spin_us)
        self.nic_ports = NicPorts(self.lanes.each)
        self._session_lanes = SessionLanes(self.nic_ports, clock)
        self._flows = SessionFlows(
            self._session_lanes, self.guard, fairness, limits, self._tell_flow_end
        )
        self.transports = SessionTransports(self.lanes.each, self.nic_ports, self.guard.sessions)
        self.conditions.sources += self.nic_ports.causes, self.transports.causes
        self.load = LoadMeter(self.lanes.each, ports[0].stores, files, self._table.__len__)
        self.reports = Reports(
            boot_id=boot_id,
            device_name=lambda: self.device_name,
            clock=clock,
            blocks=ports[0],
            lower=lower,
            lanes=self.lanes,
            load=self.load,
            sessions=self._table,
            transports=self.transports,
            refused=self.refused,
            rows=self._tenants,
            guard=self.guard,
            fairness=fairness,
            conditions=self.conditions,
            customs=self._offload.customs,
        )

    @property
    def device_name(self) -> str:
        """The ports that serve hosts, as they are now."""
        return _names_of(self._devices)

    def admit_by(self, await_keys: Callable[[str], Awaitable[None]]) -> None:
        """Have each new session wait until the keys of its namespace are certain."""
        self._await_keys = await_keys

    def add_lane(self, device: Device, blocks: Blocks) -> Lane:
        """Start a lane for NVMe hosts, before anything is set up in all lanes."""
        lane = self.lanes.add(device, blocks)
        self._session_lanes.nvme.append(lane)
        return lane

    async def open_session(
        self,
        client_name: str,
        namespace: Namespace,
        endpoint: QpEndpoint,
        regions: Sequence[RemoteRegion],
        queue_depth: int,
        pipeline: str = "",
        applicant: Applicant | None = None,
        layout: CacheLayout | None = None,
    ) -> OpenedSession:
        """Attach and connect; see ``AgentCore.open_session``."""
        applicant = applicant or Applicant(ANONYMOUS, namespace.name)
        if not applicant.is_nvme_host:
            applicant = replace(applicant, transport=self.transports.name_for(endpoint.gid))
        with refusal_noted(self._refusals, client_name):
            self.guard.terms_of(applicant)  # a stranger must learn nothing of the tenant's pipeline
            steps = await asyncio.to_thread(
                self._offload.pipeline_for, namespace, pipeline, self.max_block_bytes, layout
            )
            await self.await_admission()
            if self._await_keys is not None and not applicant.is_nvme_host:
                await self._await_keys(namespace.name)
            # No wait may follow before the session is in the table, where a clear finds it.
            generation = await self.generations.admit(applicant)
            terms = self.guard.terms_of(applicant)  # the policy may have changed meanwhile
            descriptors.require_for_session()
            self.conditions.require_memory()
            depth = self._flows.depth_for(applicant, queue_depth)
            lanes = self._session_lanes.candidates(applicant, endpoint)
            session_id = self._table.attach(client_name, namespace).session_id
        self.guard.sessions[session_id] = applicant
        tenant, is_sampled = self._tenants.row_for(namespace), self.reports.includes(namespace.name)
        facts = SessionFacts(applicant, steps, depth, tenant, self._owner_of(namespace), is_sampled)
        self._flows.begin(session_id, facts)

        def adopt(lane: Lane, queues: SessionQueues | None = None) -> QpEndpoint:
            return facts.serve(lane, session_id, endpoint, regions, terms, queues)

        async def open_in(lane: Lane) -> OpenedSession:
            nonlocal terms
            self._flows.place(session_id, lane)
            if applicant.is_nvme_host:  # its lanes' devices are bridges, with no slow verb
                local = await self._session_lanes.run_with(lane, adopt)
                return OpenedSession(session_id, local, depth, steps.text, [])
            queues = await lane.connect(endpoint, depth, protects=terms.protects)
            try:
                probed = (
                    await lane.set_up.run(lane.probe_regions) if applicant.transport_reason else []
                )
                terms = self.guard.terms_of(applicant)
                if session_id not in self._table:
                    raise VerbsError("the session was closed while it connected; connect again")
            except BaseException:
                queues.close()
                raise
            local = await lane.open(session_id, queues, partial(adopt, lane, queues))
            told = self.generations.told(generation, terms) if applicant.follows_clears else ()
            return OpenedSession(
                session_id,
                local,
                depth,
                steps.text,
                probed,
                len(self._session_lanes.beside(lane)),
                *told,
            )

        try:
            with refusal_noted(self._refusals, client_name):
                opened = await self._session_lanes.open_in_first(
                    lanes, session_id, endpoint.gid, open_in
                )
        except BaseException:
            self._table.abandon(session_id)
            self._flows.forget(session_id)
            self.guard.sessions.pop(session_id, None)
            raise
        self._unmatched.note(namespace.name)
        if not applicant.is_nvme_host:
            self._graces[session_id] = self._loop.call_later(
                self._limits.watch_grace_ms / 1000, self._grace_is_over, session_id
            )
        _log.info(
            "sessions/%d open: %s, namespace %s, %d commands in flight, over %s%s",
            session_id,
            client_name,
            namespace.name,
            depth,
            applicant.transport or "NVMe",
            applicant.transport_reason and f" ({applicant.transport_reason})",
        )
        return opened

    async def watch_ports(self) -> None:
        """End the sessions of failed ports, so that their hosts connect through another, and have
        the ports opened again."""
        while True:
            if self.nic_ports.devices:
                with suppress(MemoryError, RuntimeError):  # Linux has refused memory or a thread
                    await self._vacate(await asyncio.to_thread(self.nic_ports.read))
                    self.nic_ports.recover_soon()
            await asyncio.sleep(_PORTS_EVERY_S)

    async def _vacate(self, readings: Readings) -> None:
        reasons = self.nic_ports.take(readings)
        for session_id, lane in list(self._session_lanes.of.items()):
            if lane in reasons:
                await self._close_if_open(session_id, reasons[lane])

    def is_draining(self) -> bool:
        """Return whether new sessions are refused."""
        return self._table.draining

    def has_session(self, session_id: int) -> bool:
        """Return whether a session is open. Any thread may ask."""
        return session_id in self._table

    def session_of(self, session_id: int) -> tuple[str, int, Pipeline]:
        """Return a session's namespace, owner and pipeline, or raise ``SessionNotFoundError``."""
        namespace = self._table.get(session_id).namespace
        return namespace.name, self._owner_of(namespace), self._flows.facts_of(session_id).pipeline

    async def apply_policy(self) -> None:
        """Give all sessions the terms of the guard's policy; close those that it grants nothing."""
        for session_id in self._table.ids():
            if session_id not in self._table:
                continue
            try:
                terms = self.guard.terms_of(self.guard.sessions[session_id])
            except PermissionDeniedError as error:
                await self._close_if_open(session_id, str(error))
                continue
            self._flows.apply_quota(session_id)
            await self._flows.set_terms(session_id, terms)

    def watch_entries(self, config: AgentConfig) -> None:
        """Show the settings' tenants, and name those that no session has matched."""
        self.reports.tenants = config.tenant_table()
        namespaces = (namespace.name for namespace, _ in self._table.namespaces())
        self._unmatched.watch(config.tenants, namespaces)

    async def reconfigure(self, config: AgentConfig) -> None:
        """Apply the reloaded settings of sessions, lanes, fairness and the write-out."""
        self._limits = replace(config.sessions, max_sessions=self._limits.max_sessions)
        self.watch_entries(config)
        for lane in self.lanes.each:
            lane.worker.spin_ns = (
                config.data.spin_us * 1_000 * (lane not in self._session_lanes.nvme)
            )
        if self._lower is not None and self._lower.nvme is not None:
            self._lower.nvme.write_out_ms = config.nvme.write_out_ms
        if self._fairness is not None:
            self._fairness.change(config.fairness, self.reports.tenants.quotas)
        await self.apply_policy()

    async def close_session(self, session_id: int, reason: str) -> None:
        """End a session; see ``AgentCore.close_session``."""
        session = self._table.remove(session_id)
        self._end_grace(session_id)
        lane, gid = self._session_lanes.leave(session_id)
        commands = self._flows.end(session_id)
        # The closing must finish even if the caller is cancelled.
        await self._spawn(self._finish_closing(session, lane, commands, gid, reason))

    async def replace_flow(
        self, session_id: int, number: int, host: QpEndpoint | None
    ) -> QpEndpoint | None:
        """End a flow, and open another; see ``AgentCore.replace_flow``."""
        self._table.get(session_id)
        if self._flows.drop_number(session_id, number) is not None:
            await self.close_session(session_id, "its last connection was lost")
        elif host is not None and not self.is_draining():
            descriptors.require_for_session()
            self.conditions.require_memory()
            return await self._flows.add(session_id, number, self._table.new_id(), host)
        else:
            await self._flows.await_closed(session_id)
        return None

    async def register_memory(self, session_id: int, regions: Sequence[RemoteRegion]) -> None:
        """Add regions; see ``AgentCore.register_memory``."""
        self._table.get(session_id)
        await self._flows.register(session_id, regions)

    def count_drops(self, session_id: int, drops: Mapping[str, int]) -> None:
        """Count an engine's drops; see ``AgentCore.count_drops``."""
        self._table.get(session_id)
        self.reports.drops.update(drops)

    def count_tokens(self, session_id: int, tokens: int) -> None:
        """Count a host's saved tokens; see ``AgentCore.count_tokens``."""
        self._tenants.report_tokens(self._table.get(session_id).namespace, tokens)

    def expect_blocks(self, session_id: int, sizes: Iterable[int]) -> None:
        """Note the tokens of each block that a session, if it is open, is about to retrieve."""
        if session_id in self._table:
            self._tenants.expect_blocks(self._table.get(session_id).namespace, sizes)

    async def deregister_memory(self, session_id: int, rkeys: Sequence[int]) -> None:
        """Take regions away; see ``AgentCore.deregister_memory``."""
        self._table.get(session_id)
        await self._flows.deregister(session_id, rkeys)

    async def watch_session(self, session_id: int) -> AsyncGenerator[tuple[SessionNews, str], None]:
        """Yield a session's state changes; see ``AgentCore.watch_session``."""
        session = self._table.get(session_id)
        news: asyncio.Queue[tuple[SessionNews, str]] = asyncio.Queue()
        session.watchers.append(lambda state, reason: news.put_nowait((state, reason)))
        self._table.tell_state(session)
        self._end_grace(session_id)
        state = SessionNews.OPEN
        try:
            yield state, ""
            while state is not SessionNews.CLOSED:
                state, reason = await news.get()
                yield state, reason
        finally:
            if state is not SessionNews.CLOSED:
                await self._spawn(self._close_if_open(session_id, "its watcher went away"))

    def count_watched(self, only: Callable[[Applicant], bool]) -> int:
        """Count the chosen sessions whose hosts have got their opening's answer, and watch them."""
        chosen = [each for each, who in self.guard.sessions.items() if only(who)]
        return sum(each in self._table and bool(self._table.get(each).watchers) for each in chosen)

    async def stats(self) -> AgentStats:
        """Return the statistics; see ``AgentCore.stats``."""
        return await self.reports.stats()

    def join(self, *, replicas: Replicas, await_admission: Callable[[], Awaitable[None]]) -> None:
        """Become a member of a cluster, before the first host is served."""
        self.replicas = replicas
        self.await_admission = await_admission

    async def defer_to(self, defer: Defer, board: WantBoard) -> None:
        """Have all lanes pass the commands that need a cluster to ``board`` or ``defer``."""
        await self.lanes.run_in_each(lambda lane: lane.defer_to(defer, board))

    async def purge_by(self, purge: Callable[[KeyArray], Coroutine[Any, Any, bool]]) -> None:
        """Let each STORE of a known key wait for ``purge``; see ``FramePurge``."""
        self.purge = purge

        def begin(keys: KeyArray) -> Future[bool]:
            return asyncio.run_coroutine_threadsafe(purge(keys), self._loop)

        await self.lanes.run_in_each(lambda lane: lane.purge_by(begin))

    async def drain(self) -> int:
        """Refuse new sessions from now on; return how many are open."""
        self._table.drain()
        return len(self._table)

    def announce_end(self) -> None:
        """Have the next drain tell the hosts that all blocks end with this agent."""
        self._table.vanish()

    async def cancel_drain(self) -> None:
        """Take new sessions again."""
        self._table.cancel_drain()

    async def await_quiet(self, limit_ms: int) -> None:
        """Wait until the hosts have left, or have no command in flight and send no new one."""
        until_s, before = self._loop.time() + limit_ms / 1000, None
        while len(self._table) and self._loop.time() < until_s:
            executed = [lane.server.executed for lane in self.lanes.each]
            if executed == before:
                return
            servers = [lane.server for lane in self.lanes.each]
            is_busy = any(server.in_flight or server.is_sending() for server in servers)
            before = None if is_busy else executed
            await asyncio.sleep(_QUIET_S)

    async def end_sessions(self, reason: str) -> None:
        """Drain, and close every session that is still open."""
        await self.drain()
        await self.close_sessions(reason)

    async def close_sessions(
        self, reason: str, only: Callable[[Applicant], bool] = lambda _: True
    ) -> None:
        """Close every open session, or ``only`` some."""
        for session_id in self._table.ids():
            if session_id in self._table and only(self.guard.sessions[session_id]):
                await self._close_if_open(session_id, reason)

    async def stop(self) -> None:
        """End the sessions and the workers; the devices are not used afterwards."""
        try:
            if not self.worker_death.done():
                await self.end_sessions("the agent is stopping")
        finally:
            await self.lanes.stop(writes_out=lambda: not self.worker_death.done())

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Future[None]:
        """Start ``work``; cancelling the future that is returned does not cancel it."""
        task = self._loop.create_task(work)
        self._background.add(task)
        task.add_done_callback(self._background.discard)
        return asyncio.shield(task)

    async def _finish_closing(
        self,
        session: HostSession,
        lane: Lane,
        counts: Awaitable[list[int]],
        gid: bytes,
        reason: str,
    ) -> None:
        # A session that ends without any command may have had a path that drops all packets.
        if not any(await counts):
            self._session_lanes.avoid(lane, gid)
        self.guard.note_end(session.session_id, reason)
        _log.info("sessions/%d closed: %s", session.session_id, reason)
        session.tell(SessionNews.CLOSED, reason)

    async def _close_if_open(self, session_id: int, reason: str) -> None:
        try:
            await self.close_session(session_id, reason)
        except SessionNotFoundError:
            _log.debug("sessions/%d was closed already", session_id)

    def _end_grace(self, session_id: int) -> None:
        grace = self._graces.pop(session_id, None)
        if grace is not None:
            grace.cancel()

    def _grace_is_over(self, session_id: int) -> None:
        del self._graces[session_id]
        reason = f"the host did not call WatchSession within {self._limits.watch_grace_ms} ms"
        self._spawn(self._close_if_open(session_id, reason))

    def _report_failure(self, flow_id: int, reason: str) -> None:
        """Report a broken flow; called in the lane's worker."""
        self._loop.call_soon_threadsafe(self._flow_failed, flow_id, reason)

    def _tell_flow_end(self, session_id: int, number: int) -> None:
        self._table.get(session_id).tell(SessionNews.FLOW_ENDED, str(number))

    def _flow_failed(self, flow_id: int, reason: str) -> None:
        if (session_id := self._flows.take_back(flow_id)) is not None:
            self._end_grace(session_id)
            self._flows.forget(session_id)
            lane, gid = self._session_lanes.leave(session_id)
            self._session_lanes.avoid(lane, gid)
            if lane in self._session_lanes.nvme:
                with suppress(WorkerDeadError):
                    self._session_lanes.close_soon(lane, session_id)
            self.guard.note_end(session_id, reason)
            self._table.remove(session_id).tell(SessionNews.CLOSED, reason)

    def report_worker_death(self, error: BaseException) -> None:
        """End the agent because a worker has died; called in that worker."""
        self._loop.call_soon_threadsafe(self._worker_died, error)

    def _worker_died(self, error: BaseException) -> None:
        if not self.worker_death.done():
            self.worker_death.set_result(error)
