"""A holder in the role of a host: it sends STORE capsules whose descriptors name its own slots.

The other agent reads the slots by RDMA and compares their checksums. No agent ever writes into
another's memory, so a member that wakes up late can damage nothing.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.index import key_words
from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.cluster.fetching import _sender_kernels as kernels
from dpu_agent.cluster.fetching._sender_kernels import (
    CAPSULES,
    INDEX_BITS,
    MOST_SESSIONS,
    RECEIVES,
    ROW_BITS,
    Sending,
)
from dpu_agent.cluster.protocol.limits import NEVER, SEARCH_FETCHES, WANT_KEYS, WANTS
from dpu_agent.core.replicas import MaySend
from dpu_agent.data.blocks import Blocks
from dpu_agent.data.set_up import SetUpThreads
from dpu_agent.data.state import RESPONSE_BYTES
from kvlane.capsule import CommandStatus, KeyArray, Opcode, parse_response
from kvlane.errors import CapacityError, KvlaneError, VerbsError
from kvlane.kernels.native.records import Address
from kvlane.limits import KEY_BYTES, PROBE_BYTES
from kvlane.transport.verbs.backends import protection_of
from kvlane.transport.verbs.calls import FAULT
from kvlane.transport.verbs.enums import AccessFlags, WcStatus
from kvlane.transport.verbs.health import take_loss
from kvlane.transport.verbs.protocols import (
    Device,
    MemoryRegion,
    QpOptions,
    QueuePair,
    register_payload,
)
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, WC, new_records

_SENDS = 4 * CAPSULES
"""A SEND may complete after its response, so more of them than commands are outstanding."""

Done = Callable[[NDArray[np.uint8] | None], None]
"""Receives a STORE's statuses, or None when its session has ended."""
Promote = Callable[[KeyArray, Callable[[], None]], None]
"""Promotes blocks, and calls a function in the sender's thread while they are in the top tier."""


@dataclass(frozen=True, slots=True)
class PeerQueues:
    """The queue pair of a peer session, with its registered memory."""

    qp: QueuePair
    slots: MemoryRegion
    """The region in which the peer reads slots."""
    memory: NDArray[np.uint8]
    region: MemoryRegion
    resources: ExitStack

    def close(self) -> None:
        """Release all of it."""
        self.resources.close()


@dataclass(slots=True)
class _Session:
    number: int
    index: int
    """The position of its PEER record."""
    qp: QueuePair
    capsules: NDArray[np.uint8]
    receives: NDArray[np.uint8]
    pins: NDArray[np.int64]
    resources: ExitStack
    flying: dict[int, tuple[int, Done]] = field(default_factory=dict)
    """The key count of each search's STORE, and the function that awaits its response."""


class Sender:
    """The server of a ``DataWorker``; that thread alone calls all methods but ``interrupt`` and
    ``new_queues``."""

    def __init__(
        self,
        device: Device,
        blocks: Blocks,
        most_sessions: int = MOST_SESSIONS,
        *,
        protects: bool = False,
    ) -> None:
        self._overdue_ns = NEVER
        self._watchers: list[Callable[[int], object]] = []
        self._promote: Promote = lambda _keys, answer: answer()
        self._may_send: MaySend | None = None
        self._options = QpOptions(_SENDS, RECEIVES, protected=protects)
        self._device, self._arena = device, blocks.pool.arena.buffer
        # Hardware pins every page at each registration, which takes too long for each session.
        self._shared_slots = None if protection_of(device) == "psp" else self._register_slots()
        self._cq = device.create_cq(2 * most_sessions * (_SENDS + RECEIVES))
        self._record = np.zeros(1, kernels.SENDER)
        self._peers = np.zeros(most_sessions, kernels.PEER)
        self._completions = np.asarray(new_records(WC, kernels.POLL_BATCH))
        self._send, self._receive = new_records(SEND_WR, 1), new_records(RECV_WR, 1)
        record = self._record
        record["cq"], record["completions"] = self._cq.handle, self._completions.ctypes.data
        record["send"], record["receive"] = self._send.ctypes.data, self._receive.ctypes.data
        record["peers"], record["stamps"] = self._peers.ctypes.data, blocks.store.stamps.address
        self._store = blocks.store  # its arrays have only the addresses of its lock and policy
        self._sending = Sending(self._store.arrays, device.calls, Address(record.ctypes.data))
        self._sessions: dict[int, _Session] = {}
        self.set_up = SetUpThreads()
        self.probe = device.register(device.alloc(PROBE_BYTES), AccessFlags.REMOTE_READ)
        """The memory that probes read. A slot may change meanwhile, which TCP takes for damage."""

    @property
    def wanted_blocks(self) -> int:
        """The number of blocks that other agents have read for wants; any thread may ask."""
        return int(self._record["sent_blocks"][0])

    @property
    def has_sessions(self) -> bool:
        """Whether any queue pair may still send blocks; any thread may ask."""
        return bool(self._peers["number"].any())

    def watch_closings(self, watcher: Callable[[int], object]) -> None:
        """Tell a function the number of each closed session; call this before the first one."""
        self._watchers.append(watcher)

    def limit_wants(self, overdue_ns: int) -> None:
        """Close each session that takes longer than this to read a want; any thread may call."""
        self._overdue_ns = overdue_ns

    def promote_by(self, promote: Promote) -> None:
        """Serve wants from the lower tiers too; call this before the first session."""
        self._promote, self._record["has_tiers"] = promote, 1

    def restrict_wants(self, may_send: MaySend | None) -> None:
        """Answer wants with only some blocks, or with None all."""
        self._may_send, self._record["is_restricted"] = may_send, may_send is not None

    def _register_slots(self) -> MemoryRegion:
        # With local writes, the lane that fetches can share an RDMA port's registration.
        access = AccessFlags.REMOTE_READ | AccessFlags.LOCAL_WRITE
        return register_payload(self._device, self._arena, access)

    def new_queues(self) -> PeerQueues:
        """Make the slow verbs of a session, but for connecting; any thread may call."""
        with ExitStack() as undo:
            regions = undo.enter_context(ExitStack())
            qp = self._device.create_qp(self._cq, self._options)
            undo.callback(qp.close)
            if (slots := self._shared_slots) is None:
                slots = self._register_slots()
                regions.callback(slots.close)
            memory = self._device.alloc(kernels.SESSION_BYTES)
            region = self._device.register(memory, AccessFlags.LOCAL_WRITE)
            regions.callback(region.close)
            return PeerQueues(qp, slots, memory, region, undo.pop_all())

    def open(self, number: int, queues: PeerQueues, session_id: int) -> None:
        """Serve a session over connected queues, which ``close`` then releases."""
        if len(self._sessions) == len(self._peers):
            raise CapacityError(f"all {len(self._peers)} peer sessions are taken; close one")
        index, pins = int(self._peers["number"].argmin()), np.empty(WANTS * WANT_KEYS, np.int64)
        capsules, receives = np.split(queues.memory, [kernels.RECEIVES_AT])
        buffers = capsules.reshape(CAPSULES, -1), receives.reshape(RECEIVES, RESPONSE_BYTES)
        self._sessions[number] = _Session(
            number, index, queues.qp, *buffers, pins, queues.resources
        )
        peer = self._peers[index]
        peer["qp"], peer["pins"] = queues.qp.handle, pins.ctypes.data
        peer["buffers"], peer["lkey"] = queues.region.addr, queues.region.lkey
        peer["slots_addr"], peer["slots_rkey"] = queues.slots.addr, queues.slots.rkey
        kernels.assign(self._sending, index, number)
        self._peers["session"][index] = np.uint64(session_id).view(np.int64)
        if not all(self._post_receive(index, row) for row in range(RECEIVES)):
            raise VerbsError("the NIC takes no receive buffers; open the session again")

    def store(self, number: int, keys: KeyArray, slots: SlotArray, done: Done) -> None:
        """Send one STORE of pinned slots; ``done`` is called exactly once."""
        session = self._sessions.get(number)
        if session is None:
            done(None)
            return
        row = min(set(range(SEARCH_FETCHES)) - session.flying.keys())
        session.flying[row] = len(keys), done
        with self._device.hold():
            blocks = (key_words(keys), slots)
            is_posted = kernels.post_command(self._sending, session.index, row, *blocks)
        if not is_posted:
            self.close(number)

    def close(self, number: int) -> None:
        """End a session, if it is there, and with it all its commands."""
        if (session := self._sessions.pop(number, None)) is not None:
            session.resources.close()
            kernels.assign(self._sending, session.index, 0)
            for _, done in session.flying.values():
                done(None)
            for watcher in self._watchers:
                watcher(number)

    def has_wants_before(self, time_ns: int) -> bool:
        """Return whether another agent still reads blocks that it wanted before this time."""
        wanted_at = self._peers["wanted_at"]
        return bool(((wanted_at != 0) & (wanted_at <= time_ns)).any())

    def interrupt(self, wanted: bool) -> None:
        """Let ``run`` return, or go on."""
        self._record["interrupt"] = wanted

    def run(self, spin_ns: int, limit_ns: int, wake_fd: int) -> None:  # noqa: ARG002 - it sleeps
        """Drive the NIC and answer wants until responses come, and deliver them."""
        with self._device.hold():
            count = kernels.serve(self._sending, limit_ns, wake_fd)
        if count == FAULT:
            take_loss(self._device)
            for number in list(self._sessions):
                self.close(number)
            return
        for completion in self._completions[:count]:
            work_id = int(completion["wr_id"])
            number, row = work_id >> INDEX_BITS + ROW_BITS, work_id % (1 << ROW_BITS)
            if int(completion["status"]) != WcStatus.SUCCESS:
                self.close(number)
            elif number in self._sessions:
                self._take_response(self._sessions[number], row, int(completion["byte_len"]))
        if self._record["has_cold_wants"][0]:
            self._promote_wanted()
        if self._sessions:
            self._close_overdue()

    def _promote_wanted(self) -> None:
        self._record["has_cold_wants"], counts = 0, self._peers["cold_keys"]
        for index, row in np.argwhere(counts > 0).tolist():
            if (session := self._sessions.get(int(self._peers["number"][index]))) is not None:
                wanted = session.capsules[SEARCH_FETCHES + row, : counts[index, row] * KEY_BYTES]
                keys, counts[index, row] = wanted.reshape(-1, KEY_BYTES).copy(), kernels.PROMOTING
                self._promote(keys, partial(self._answer_want, session, row, keys))

    def _answer_want(self, session: _Session, row: int, keys: KeyArray) -> None:
        if session.number not in self._sessions:
            return
        self._peers["cold_keys"][session.index, row] = 0
        allowed = keys[self._may_send(keys)] if self._may_send else keys.copy()
        with self._device.hold():
            if len(allowed):
                want = session.index, row, key_words(allowed), time.monotonic_ns()
                is_posted = kernels.answer_want(self._sending, *want)
            else:
                miss = SEARCH_FETCHES + row, key_words(keys[:1]), np.zeros(0, np.int64)
                is_posted = kernels.post_command(self._sending, session.index, *miss)
        if not is_posted:
            self.close(session.number)

    def _close_overdue(self) -> None:
        wanted_at = self._peers["wanted_at"]
        is_overdue = (wanted_at != 0) & (wanted_at < time.monotonic_ns() - self._overdue_ns)
        for number in self._peers["number"][is_overdue.nonzero()[0]].tolist():
            self.close(number)

    def _take_response(self, session: _Session, row: int, nbytes: int) -> None:
        try:
            response = parse_response(session.receives[row, :nbytes].copy())
        except KvlaneError:
            self.close(session.number)
            return
        count, _ = session.flying.get(response.command_id, (None, None))
        came = response.opcode, response.status, len(response.results)
        is_good = came == (Opcode.STORE, CommandStatus.OK, count)
        if is_good and self._post_receive(session.index, row):
            _, done = session.flying.pop(response.command_id)
            done(np.asarray(response.results)["status"])
        else:
            self.close(session.number)

    def _post_receive(self, index: int, row: int) -> bool:
        with self._device.hold():
            return kernels.post_receive(self._sending, index, row)
