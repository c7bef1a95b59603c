"""The capsule server, which executes the commands of one lane's sessions.

The loop itself is in ``_serve_kernels``. This module owns its state, and opens and closes sessions.
One thread calls all methods but ``interrupt`` and ``connect``, so sessions need no lock. Several
servers may share one store.
"""

from __future__ import annotations

import logging
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.interface import RemoteRegion
from dpu_agent.cache.policy.base import ANYBODY
from dpu_agent.cache.store import empty_store
from dpu_agent.data import state
from dpu_agent.data._serve_kernels import ResumedCommand, resume, run, serve_once
from dpu_agent.data.blocks import Blocks
from dpu_agent.data.cipher.offloaded import Offloader
from dpu_agent.data.command_states import CommandInput
from dpu_agent.data.connection import Connection, completions_max
from dpu_agent.data.counting import OTHER_TENANTS, UNCOUNTED, LaneCounts
from dpu_agent.data.failures import explain
from dpu_agent.data.fairness.lane_terms import LaneTerms, OnReport
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.data.fairness.terms import DEFAULT_TERMS, SessionTerms
from dpu_agent.data.remote.deferred import DeferredCommand, Holders
from dpu_agent.data.remote.wants import WantBoard
from dpu_agent.data.sampling.key_ring import KeyRing
from dpu_agent.data.set_up import SessionQueues
from dpu_agent.data.state import CONNECTION, Serving, Trouble
from dpu_agent.data.tiering.awaited import NONE_REFUSED, NONE_REMOVED, AwaitedBlocks, TiersBelow
from dpu_agent.data.tiering.ssd_reader import SsdReader
from dpu_agent.data.waiting import WaitingCommands
from kvlane.capsule import KeyStatus, Opcode
from kvlane.errors import (
    CapacityError,
    ConfigError,
    SessionNotFoundError,
    VerbsError,
)
from kvlane.kernels.native._active_set_kernels import new_active_set
from kvlane.kernels.native._clock_kernels import SCRATCH_WORDS
from kvlane.kernels.native.records import Address
from kvlane.limits import (
    CREDIT_SLACK,
    MAX_KEYS_PER_CAPSULE,
    MAX_QUEUE_DEPTH,
    SAMPLE_RING_BYTES,
)
from kvlane.transport.tcp.failures import explain_end
from kvlane.transport.verbs.calls import FAULT
from kvlane.transport.verbs.health import take_loss
from kvlane.transport.verbs.protocols import (
    CompletionQueue,
    Device,
    DiallingQueuePair,
    QpEndpoint,
    QueuePair,
)
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, WC, new_records

_OPCODES = 256
_OVERLAP = 2
"""A new session may open before its predecessor's flushed completions are polled."""
IDLE_NS = 1_000_000_000
"""A session gives up the memory of its buffers after so long without a command."""
_RELEASE_EVERY_NS, _RELEASES = 50_000_000, 8
"""The pause between releases, and the sessions in each. The lane serves nobody meanwhile."""
_QUIET_TURNS = 10
"""An idle lane's turns are so much longer, since one session's flows start many lanes."""
_log = logging.getLogger(__name__)


def queue_entries(sessions: int, queue_depth: int) -> int:
    """Return the size of the completion queue of a lane with so many sessions."""
    return _OVERLAP * sessions * completions_max(queue_depth)


def _create_cq(device: Device, max_sessions: int, max_queue_depth: int) -> CompletionQueue:
    """Create the completion queue of all sessions; raise ``ConfigError`` if it is too large."""
    try:
        return device.create_cq(queue_entries(max_sessions, max_queue_depth))
    except VerbsError as error:
        raise ConfigError(
            f"{error}; lower sessions.max_sessions, which is {max_sessions} for each lane, or "
            f"sessions.max_queue_depth, which is {max_queue_depth}"
        ) from error


class CapsuleServer:
    """All sessions' data path over one device, one completion queue and one store."""

    def __init__(
        self,
        device: Device,
        blocks: Blocks,
        *,
        boot_id: bytes,
        max_sessions: int,
        max_queue_depth: int,
        on_failure: Callable[[int, str], None],
        lower: TiersBelow | None = None,
    ) -> None:
        """``on_failure(session id, reason)`` reports a broken session. ``lower`` is required if
        ``blocks`` has lower tiers."""
        self._device = device
        self._blocks = blocks
        self._on_failure = on_failure
        self._lower = lower
        self.has_sparse_buffers = False
        """Whether new sessions may give memory up when idle. The device must pin no pages."""
        self._release_at, self._has_further_flows = 0, False
        self._offloader: Offloader | None = None
        self._take_marks: Callable[[Any], None] | None = None
        self._cq = _create_cq(device, max_sessions, max_queue_depth)
        self._connections = new_records(CONNECTION, max_sessions)
        self._used = np.asarray(self._connections)[:0]
        """The table's part that was ever used, as a plain array, which is faster."""
        self._executed = np.zeros(_OPCODES, np.int64)
        rows = max_sessions * (max_queue_depth + CREDIT_SLACK)
        self.counts = LaneCounts(max_sessions, rows)
        """Written by the kernels; any thread may read them."""
        self.sample = KeyRing(SAMPLE_RING_BYTES)
        self._server = new_records(state.SERVER, 1)
        self._record = self._server[0]
        self._waiting = WaitingCommands(self._server, self._connections, rows, lower)
        self._interrupt = np.asarray(self._server)["interrupt"]
        # Kernels hold addresses into this store, and addresses keep nothing alive.
        self._no_store = empty_store()
        tiers = blocks.store, blocks.warm or self._no_store, blocks.cold or self._no_store
        self._stamps = np.array([each.stamps.address for each in tiers], np.int64)
        self._fill_server_record(boot_id)
        self._terms = LaneTerms(self._record, self._connections, rows)
        self._queues: weakref.WeakSet[SessionQueues] = weakref.WeakSet()
        self._by_id: dict[int, Connection] = {}
        self._by_index: dict[int, Connection] = {}
        self._serving = Serving(
            store=tiers[0].arrays,
            warm=tiers[1].arrays,
            cold=tiers[2].arrays,
            calls=device.calls,
            server=Address(self._server.ctypes.data),
            connections=Address(self._connections.ctypes.data),
            connection_count=max_sessions,
        )

    def _fill_server_record(self, boot_id: bytes) -> None:
        self._arrays: dict[str, Any] = {
            "active": new_active_set(len(self._connections)),
            "completions": new_records(WC, state.POLL_BATCH),
            "requests": new_records(SEND_WR, state.CHUNK_REQUESTS),
            "receives": new_records(RECV_WR, MAX_QUEUE_DEPTH + CREDIT_SLACK),
            "staging": np.zeros(state.STAGING_BYTES, np.uint8),
            "boot_id": np.frombuffer(boot_id, np.uint8).copy(),
            "executed": self._executed,
            "stamps": self._stamps,
            "latencies": self.counts.latencies,
            "latest": self.counts.latest,
            "answers": self.counts.answers,
            "clock": np.zeros(SCRATCH_WORDS, np.int64),
        }
        record, pool = self._record, self._blocks.pool
        for field, array in self._arrays.items():
            record[field] = array.ctypes.data
        record.cq = self._cq.handle
        record.sample = self.sample.address
        record.pool_addr, record.pool_lkey = pool.addr, pool.lkey
        record.pool_copier = pool.arena.copier
        if self._blocks.unreadable is not None:
            record.unreadable = self._blocks.unreadable.ctypes.data
        if self._blocks.classes is not None:
            record.classes = self._blocks.classes.ctypes.data
        if self._lower is not None:
            record.has_tiers = self._lower.low_water_bytes != 0
            record.lowest = self._blocks.lowest
            record.low_water = self._lower.low_water_bytes
            record.room_client = self._lower.room.address
            record.notices = self._lower.notices

    @property
    def executed(self) -> dict[str, int]:
        """Commands executed, by name of opcode."""
        counts = {opcode.name: int(self._executed[opcode]) for opcode in Opcode}
        return {name: count for name, count in counts.items() if count}

    @property
    def in_flight(self) -> int:
        """The number of commands that move blocks or wait; any thread may ask."""
        return int(self._connections["in_flight"][self._connections["in_use"] != 0].sum())

    def is_sending(self) -> bool:
        """Whether ended commands still have bytes on their way over TCP; any thread may ask."""
        pairs = [connection.qp for connection in list(self._by_id.values())]
        return any(isinstance(qp, DiallingQueuePair) and qp.is_sending() for qp in pairs)

    @property
    def busy_ns(self) -> int:
        """The time in which ``run`` and its caller have worked; any thread may ask."""
        return int(self._record["busy_ns"])

    @property
    def unread(self) -> int:
        """The number of received capsules that wait for a free row; any thread may ask."""
        table = self._connections[self._connections["in_use"] != 0]
        return int((table["arrived_tail"] - table["arrived_head"]).sum())

    def connect(
        self, remote: QpEndpoint, queue_depth: int, *, protects: bool, carries_wants: bool = False
    ) -> SessionQueues:
        """Make the slow verbs for ``open``; any thread may call."""
        queues = SessionQueues(
            self._device,
            self._cq,
            remote,
            queue_depth,
            protects=protects,
            carries_wants=carries_wants,
            is_sparse=self.has_sparse_buffers,
        )
        self._queues.add(queues)
        return queues

    def open(  # noqa: PLR0913 - most are optional
        self,
        session_id: int,
        remote: QpEndpoint,
        regions: Sequence[RemoteRegion],
        queue_depth: int,
        tenant: int = OTHER_TENANTS,
        owner: int = ANYBODY,
        frame_bound: tuple[int, int] | None = None,
        terms: SessionTerms = DEFAULT_TERMS,
        *,
        queues: SessionQueues | None = None,
    ) -> QpEndpoint:
        """Serve a session over ``queues``, or else connect now; return the agent's endpoint.

        ``tenant`` is the session's row in ``counts.rows``; ``owner`` owns the blocks it stores.
        ``frame_bound`` is that of its pipeline, if it has one.
        """
        index = self._free_index()
        self._connections[index] = np.zeros(1, CONNECTION)[0]
        self._used = np.asarray(self._connections)[: max(len(self._used), index + 1)]
        record = self._connections[index]
        record.index, record.owner, record.has_pipeline = index, owner, bool(frame_bound)
        record.frame_bytes, record.frame_bytes_per_mib = frame_bound or (0, 0)
        record.tenant = self.counts.rows[tenant].ctypes.data
        record.is_counted = terms.is_sampled and tenant != UNCOUNTED
        self.counts.begin_session(index)
        queues = queues or self.connect(remote, queue_depth, protects=terms.protects)
        connection = Connection(queues, record, session_id, queue_depth)
        try:
            connection.regions.add(regions)
            connection.post_first_receives(self._serving, index)
        except BaseException:
            connection.close(self._serving)
            raise
        self._by_id[session_id] = connection
        self._by_index[index] = connection
        self._terms.apply(index, terms)
        return connection.qp.endpoint

    def queue_pair(self, session_id: int) -> QueuePair:
        """Return a session's queue pair, or raise ``SessionNotFoundError``."""
        return self._require(session_id).qp

    def set_terms(self, session_id: int, terms: SessionTerms) -> None:
        """Change all terms but ``protects`` for later commands; an unknown session is ignored."""
        for flow in self._flows_of(session_id):
            self._terms.apply(flow.index, terms)

    def add_to_session(self, flow_id: int, session_id: int, now: int) -> None:
        """Make a connection that ``open`` has just made a further flow of a session."""
        flow = self._by_id[flow_id]
        self._connections["session"][flow.index] = session_id
        self._connections["active_until"][flow.index], self._has_further_flows = now, True
        # A trace names a command by its session and number.
        self._connections["begun"][flow.index] = (flow_id & 0xFFFF) << 40

    def _flows_of(self, session_id: int) -> list[Connection]:
        indices = np.flatnonzero(self._connections["session"] == session_id).tolist()
        return [self._by_index[index] for index in indices if index in self._by_index]

    def regions(self, session_id: int) -> list[RemoteRegion]:
        """Return a session's regions, or none if this lane has no flow of it."""
        return next((flow.regions.listed for flow in self._flows_of(session_id)), [])

    def is_idle(self, flow_id: int, now: int) -> bool:
        """Whether an open flow has had no command for ``IDLE_NS``; any thread may ask."""
        if (flow := self._by_id.get(flow_id)) is None:
            return False
        record = self._connections[flow.index]
        return bool(record.active_until < now - IDLE_NS and not record.in_flight)

    def report_to(self, callback: OnReport) -> None:
        """Pass each refused or sampled command to ``callback``, which must not block."""
        self._terms.report_to(callback)

    def trace_to(self, take_marks: Callable[[Any], None]) -> None:
        """Pass the MARK records of traced commands to ``take_marks``, which must not block."""
        self._take_marks, self._arrays["marks"] = take_marks, np.zeros(state.MARKS, state.MARK)
        self._record["marks"] = self._arrays["marks"].ctypes.data

    def record_into(self, ring: KeyRing | None) -> None:
        """Write each lookup into a ring, or with None into no ring any more."""
        self._record["recording"] = ring.address if ring else 0
        self._arrays["recording"] = ring

    def share_by(self, fairness: Fairness) -> None:
        """Apply an agent's turns and quotas; call this before the first session."""
        fairness.watch(self._blocks)
        self._terms.fairness = fairness
        self._record["claims"] = fairness.claims.ctypes.data

    def close(self, session_id: int) -> int:
        """End a session and its transfers, and return the number of commands that it has sent. An
        unknown session is ignored."""
        connection, commands = self._by_id.pop(session_id, None), 0
        if connection is not None:
            commands = int(self._connections["begun"][connection.index])
            del self._by_index[connection.index]
            self._terms.forget(connection.index)
            if self._lower is not None:
                self._lower.room.withdraw(connection.index)
            connection.close(self._serving)
        if self._offloader is not None:
            self._offloader.end_session(session_id)
        return commands

    def close_all(self) -> None:
        """End every session, and the completion queue with them."""
        for session_id in list(self._by_id):
            self.close(session_id)
        for queues in list(self._queues):  # some may not have been opened
            queues.close()
        self._cq.close()

    def register(self, session_id: int, regions: Sequence[RemoteRegion]) -> None:
        """Add regions as ``SessionRegions.add`` does, to the session's flows in this lane."""
        for flow in self._flows_of(session_id):
            flow.regions.add(regions)

    def deregister(
        self, session_id: int, rkeys: Sequence[int], on_ended: Callable[[], object]
    ) -> None:
        """Remove regions; call ``on_ended`` once no transfer uses them, possibly at once."""
        if not (users := self._flows_of(session_id)):
            on_ended()

        def note_ended(flow: Connection) -> None:
            users.remove(flow)
            if not users:
                on_ended()

        for flow in list(users):
            flow.deregister(rkeys, partial(note_ended, flow))

    def poll(self, now: int) -> bool:
        """Handle the pending completions; return whether there were any."""
        with self._device.hold():
            count = serve_once(self._serving, now)
            self._release_idle(now)
        self._look_after(count)
        return count > 0

    def run(self, spin_ns: int, limit_ns: int, wake_fd: int) -> None:
        """Serve for up to ``limit_ns``, or until interrupted or another thread wants the device. An
        idle loop spins for ``spin_ns`` and then sleeps; ``wake_fd`` wakes it."""
        if self._has_further_flows and self._is_quiet():
            limit_ns *= _QUIET_TURNS
        with self._device.hold():
            result = run(self._serving, spin_ns, limit_ns, wake_fd)
            self._release_idle(self._record["left_at"])
        self._look_after(result)

    def _is_quiet(self) -> bool:
        """Whether all sessions are idle, and neither buffers nor marks await the end of a turn."""
        used_at, now = self._used["active_until"], self._record["left_at"]
        if self._take_marks is not None or used_at.max() >= now - IDLE_NS:
            return False
        is_held = (self._used["released_at"] < used_at) & (self._used["in_use"] != 0)
        return not (self.has_sparse_buffers and is_held.any())

    def _release_idle(self, now: int) -> None:
        """Release the buffers of some idle sessions, right after a poll of the device."""
        if now < self._release_at or not (self.has_sparse_buffers and self._record["is_drained"]):
            return
        self._release_at = now + _RELEASE_EVERY_NS
        table, used_at = self._used, self._used["active_until"]
        is_due = (table["released_at"] < used_at) & (used_at < now - IDLE_NS)
        is_due &= (table["in_use"] != 0) & (table["trouble"] == 0)
        is_due &= (table["free_count"] == table["row_count"]) & (table["returned_count"] == 0)
        for index in is_due.nonzero()[0][:_RELEASES].tolist():
            self._by_index[index].release_memory()

    def resume(
        self,
        awaited: AwaitedBlocks,
        now: int,
        *,
        succeeded: bool = True,
        removed: NDArray[np.bool_] = NONE_REMOVED,
        refusals: NDArray[np.uint8] = NONE_REFUSED,
    ) -> None:
        """End a command's wait for the lower tiers; do nothing if its session has ended.

        ``succeeded`` is False if a DELETE is not durable, or if a purge has failed. ``removed``
        marks the keys whose blocks the tiers removed for a DELETE. ``refusals`` has the final
        status of each awaited key of a RETRIEVE, or OK if it goes on.
        """
        which = ResumedCommand(awaited.connection, awaited.serial, awaited.row, awaited.number)
        event = CommandInput.TIERS_DONE if succeeded else CommandInput.TIERS_FAILED
        statuses = refusals
        if len(removed):
            statuses = np.where(removed, np.uint8(KeyStatus.OK), np.uint8(KeyStatus.NOT_FOUND))
        self._end_wait(which, event, statuses, now)

    def _end_wait(self, which: ResumedCommand, event: int, statuses: Any, now: int) -> None:
        if len(statuses):  # the loop reads only a report that has room for all keys of its command
            statuses = np.frombuffer(
                bytearray(statuses.tobytes().ljust(MAX_KEYS_PER_CAPSULE)), np.uint8
            )
        with self._device.hold():
            resume(self._serving, which, int(event), np.ascontiguousarray(statuses), now)
        self._look_after(0)

    @property
    def most_commands(self) -> int:
        """The number of commands that all sessions together can have."""
        return self._waiting.most_commands

    def read_by(self, reader: SsdReader) -> None:
        """Read blocks from SSD in the loop; call this before the first session."""
        self._arrays["reader"], self._record["reader"] = reader, reader.address

    def defer_to(self, defer: Callable[[DeferredCommand], None]) -> None:
        """Pass the commands that need a cluster to ``defer``; ``execute`` must follow for each."""
        self._waiting.defer = defer
        self._record["defers"] = 1

    def purge_by(self, purge: Callable[[AwaitedBlocks], None]) -> None:
        """Pass each STORE of a known key to ``purge`` first; ``resume`` must follow."""
        self._waiting.purge = purge
        self._record["purges"] = 1

    def spare_stores(self) -> None:
        """Let DELETEs cancel no STORE: NVMe deletes a value's places while others are written."""
        self._record["spares_stores"] = 1

    def join(self, board: WantBoard, wake_fd: int) -> None:
        """Make and carry wants from now on; ``wake_fd`` is the one that ``run`` gets."""
        self._arrays["board"] = board
        self._record["bell"], self._record["board"] = board.add_bell(wake_fd), board.address

    def open_route(self, session_id: int, boot: int) -> None:
        """Carry wants over a session with a holder; an unknown session is ignored."""
        if session_id in self._by_id:
            self._by_id[session_id].open_route(self._record, boot)

    def offload_to(self, offloader: Offloader) -> None:
        """Pass jobs, and the blocks that a pipeline encodes or has encoded, to ``offloader``."""
        self._offloader = offloader
        self._record["offloads"] = 1

    def _offload(self, offloader: Offloader) -> None:
        if workspaces := int(self._record["transferred"]):
            self._record["transferred"] = 0
            offloader.note_transfers(workspaces)
        for index in self._used["wants_offload"].nonzero()[0].tolist():
            if (connection := self._by_index.get(index)) is not None:
                tenant = self._terms.sessions[index].tenant
                for command in connection.take_offloaded(self._record, tenant):
                    offloader.take(command)

    def execute(
        self,
        command: DeferredCommand,
        elsewhere: NDArray[np.uint8],
        now: int,
        holders: Holders | None = None,
    ) -> None:
        """Execute a deferred command; see ``Execute``."""
        self._record["named_holders"] = 0 if holders is None else holders.ctypes.data
        event = CommandInput.CLUSTER_DONE if holders is None else CommandInput.HOLDER_FOUND
        try:
            self._end_wait(command.which, event, elsewhere, now)
        finally:
            self._record["named_holders"] = 0

    def interrupt(self, wanted: bool) -> None:
        """Set or clear the flag that makes ``run`` return. Any thread may call."""
        self._interrupt[0] = wanted

    def _free_index(self) -> int:
        for index in range(len(self._connections)):
            if index not in self._by_index:
                return index
        raise CapacityError(
            f"all {len(self._connections)} sessions are taken on each lane of this transport; "
            "close one, or raise data.workers of the agent"
        )

    def _require(self, session_id: int) -> Connection:
        if session_id not in self._by_id:
            raise SessionNotFoundError(f"sessions/{session_id} is not open; open a new session")
        return self._by_id[session_id]

    def _look_after(self, result: int) -> None:
        """Do the work that the kernels left for Python, or raise the device's error."""
        self._terms.tell_reports()
        if self._take_marks is not None and (count := self._record["mark_count"]):
            self._record["mark_count"] = 0
            self._take_marks(self._arrays["marks"][:count].copy())
        if result == FAULT:
            self._take_fault()
        self._tell_policy_fault()
        self._waiting.tell_chains()
        if not self._record["attention"]:
            return
        self._record["attention"] = 0
        self._waiting.hand_over()
        if self._offloader is not None:
            self._offload(self._offloader)
        table = self._used
        for index in (table["trouble"] | table["is_deregistering"]).nonzero()[0].tolist():
            if (connection := self._by_index.get(index)) is None:
                continue
            if table["trouble"][index]:
                self._fail(connection, self._reason(connection))
            else:
                connection.settle_waits()

    def _take_fault(self) -> None:
        """Raise the device's error. One that recovers has only lost the sessions."""
        error = take_loss(self._device)
        for connection in list(self._by_id.values()):
            self._fail(connection, str(error))

    def _tell_policy_fault(self) -> None:
        """Log a failure of the eviction policy, once per agent."""
        fault = self._blocks.store.take_policy_fault()
        if fault is not None:
            _log.error(
                "the eviction policy %s failed and is not used any more; until the agent is "
                "started anew, blocks are evicted in the order of slots",
                type(self._blocks.store.policy).__name__,
                exc_info=fault,
            )

    def _reason(self, connection: Connection) -> str:
        """Describe why a connection has to end."""
        record = self._connections[connection.index]
        trouble = Trouble(record.trouble)
        if trouble == Trouble.BROKEN:
            status = int(record.failed_status)
            is_tcp = isinstance(connection.qp, DiallingQueuePair)
            return explain_end(status, "the host") if is_tcp else explain(status)
        if trouble == Trouble.REFUSED:
            error = self._device.take_fault()
            if error is None or isinstance(error, VerbsError):
                return f"the NIC refused work of this session: {error or 'its queue is full'}"
            _log.error("the NIC failed", exc_info=error)
        else:
            policy = type(self._blocks.store.policy).__name__
            _log.error("%s: slot %d, policy %s", trouble.name, record.failed_slot, policy)
        return "fault of the agent; its log has the details"

    def _fail(self, connection: Connection, reason: str) -> None:
        session_id = int(self._connections["session"][connection.index])
        _log.warning("sessions/%d loses a connection: %s", session_id, reason)
        self.close(connection.session_id)
        self._on_failure(connection.session_id, reason)
