"""Connecting and disconnecting shm queue pairs. Each end sends the other a CONNECT message."""

from __future__ import annotations

import logging
import select
import time
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass

from kvlane.errors import CapacityError, ProtocolError, VerbsError
from kvlane.transport.shared_memory import Mapping, map_of_peer
from kvlane.transport.shm import _entry_kernels as kernels
from kvlane.transport.shm.control_socket import ControlSocket, File, Received
from kvlane.transport.shm.layout import CHANNEL_BYTES, HIDDEN_BOARD, MAX_OFFERS, MESSAGES_PER_TURN
from kvlane.transport.shm.messages import Message, MessageKind, Refusal, is_local, refusal_text
from kvlane.transport.shm.peers import Copy, Introduction, PeerDevice, Peers, QpLink, Reach
from kvlane.transport.shm.regions import Allocation, Allocations, Board
from kvlane.transport.shm.state import State, index_of
from kvlane.transport.verbs.enums import QpState
from kvlane.transport.verbs.protocols import QpEndpoint

_log = logging.getLogger(__name__)
QUIET_TIMEOUT_S = 2.0
"""A peer that needs longer for one copy of 256 KiB is considered stopped."""
REVOCABLE_QUIET_TIMEOUT_S = 0.25
"""The same for a revocable device. It outlasts two periods of a processor quota."""
_FIRST_PAUSE_S, _MAX_PAUSE_S = 10e-6, 1e-3


@dataclass(frozen=True, slots=True)
class Offer:
    """The channel of a peer's queue pair, before it is used."""

    peer: PeerDevice
    channel: Mapping


class RefusedError(Exception):
    """A CONNECT message is rejected, and its sender gets a REFUSE."""

    def __init__(self, refusal: Refusal, detail: str = "") -> None:
        self.refusal = refusal
        super().__init__(detail or refusal_text(refusal))


class Connections:
    """A device's control socket, peers and queue pairs."""

    def __init__(
        self,
        socket: ControlSocket,
        state: State,
        board: Board,
        allocations: Allocations,
        reach: Reach,
    ) -> None:
        self._state = state
        self._board = board
        self._allocations = allocations
        self._socket = socket
        self.gid = self._socket.gid
        self._epoll = select.epoll()
        self._epoll.register(self._socket.fileno(), select.EPOLLIN)
        self._peers = Peers(reach)
        self.qps: dict[int, QpLink] = {}
        """Open queue pairs by index."""
        self.parting: list[QpLink] = []
        """Closed queue pairs through which a peer may still be copying."""
        self._waits = 0
        """Threads that wait for copies to end."""
        self._offers: dict[int, dict[tuple[bytes, int], Offer]] = {}
        self._told: dict[bytes, list[QpLink]] = {}
        """Connected queue pairs by peer GID. Trusted peers get MAP and UNMAP messages."""
        self._refused: set[Refusal] = set()
        """Refusal reasons that have been logged."""
        self._has_lost_memory = False
        self._quarantine: list[tuple[PeerDevice, object]] = []
        """Memory that a peer may still write to."""
        state.context.peers = self._peers.table.ctypes.data
        state.context.attend_fd = self._epoll.fileno()
        state.context.bell_fd = self._socket.bell_fd

    @property
    def is_in_use(self) -> bool:
        """Whether a thread still waits for copies to end, and needs peers and channels for it."""
        return self._waits > 0

    def connect(self, qp: QpLink, remote: QpEndpoint) -> None:
        """Send CONNECT to the peer; attach if its CONNECT has arrived."""
        if not is_local(remote.gid):
            raise VerbsError(
                f"the peer's GID {remote.gid.hex()} is not an address of shm: both ends need that "
                f"transport, or link: pcie"
            )
        self.attend()
        if qp.other_users_gid == remote.gid:
            raise VerbsError(f"no memory is shared: {refusal_text(Refusal.OTHER_USER)}")
        board_address = HIDDEN_BOARD if self._allocations.revocable else self._board.address
        hello = Message(MessageKind.CONNECT, qp.handle, remote.qp_num, board_address)
        self._send(remote.gid, hello, (qp.channel, self._board))
        qp.remote = remote
        qp.awaits_peer = True
        self._state.context.unattached += 1
        entry = self._state.qps[index_of(qp.handle)]
        entry.state = QpState.RTS
        entry.remote_number = remote.qp_num
        self._told.setdefault(remote.gid, []).append(qp)
        if self._socket.vouches_for(remote.gid):
            self._tell_all_maps(remote.gid)
        self._take_offer(qp)

    def announce(self, allocation: Allocation) -> None:
        """Tell all peers of memory that they may reach from now on."""
        if allocation.announced:
            return
        allocation.announced = True
        for gid in list(self._told):
            self._tell_map(gid, allocation)

    def sweep(self) -> None:
        """Release dead peers' quarantined memory; free collected allocations and send UNMAP."""
        held, self._quarantine = self._quarantine, []
        for peer, buffer in held:
            if peer.is_dead():
                self._leave(peer)
            else:
                self._quarantine.append((peer, buffer))
        for map_id in self._allocations.sweep():
            for gid in list(self._told):
                self._try_send(gid, Message(MessageKind.UNMAP, map_id))

    def _tell_all_maps(self, gid: bytes) -> None:
        for allocation in self._allocations.announced():
            self._tell_map(gid, allocation)

    def _tell_map(self, gid: bytes, allocation: Allocation) -> None:
        """Share memory with a trusted peer. Its user may be unknown until its CONNECT arrives."""
        is_vouched = self._socket.vouches_for(gid)
        if any(is_vouched or qp.peer is not None for qp in self._told.get(gid, ())):
            self._try_send(gid, Message(MessageKind.MAP, allocation.map_id), (allocation.shared,))

    def _try_send(self, gid: bytes, message: Message, files: tuple[File, ...] = ()) -> None:
        """Send a message, and log instead of raising if the peer is gone or stalled."""
        try:
            self._send(gid, message, files)
        except VerbsError as error:
            _log.info("%s", error)
            self._end_waiting(gid)
        except CapacityError as error:
            _log.info("not sent: %s", error)

    def _send(self, gid: bytes, message: Message, files: tuple[File, ...]) -> None:
        try:
            self._socket.send(gid, message, files)
        except CapacityError as error:
            # A peer that misses a message has a wrong view of this device, so disconnect it.
            self._end_all(gid, str(error))
            raise
        finally:
            self._state.context.backlog_due_ns = self._socket.backlogs.due_ns
            if self._state.context.backlog_due_ns:
                kernels.kick_sleepers(self._state.address)  # sleepers must wake for the retry

    def attend(self) -> bool:
        """Handle control messages and dead peers; return whether there were any."""
        self.sweep()
        for gid in self._socket.backlogs.flush(time.monotonic_ns()):
            self._end_waiting(gid)
        self._state.context.backlog_due_ns = self._socket.backlogs.due_ns
        if self._state.context.remarks:
            self._state.context.remarks = 0
            self._peers.remark()
        came = 0
        for received in self._socket.receive(MESSAGES_PER_TURN):
            came += 1
            try:
                self._handle(received)
            finally:
                received.close()
        if came == MESSAGES_PER_TURN:
            self._state.context.attend_due = 1
        self._state.context.messages_dropped = self._socket.dropped
        worked = came > 0
        for fd, _ in self._epoll.poll(0):
            peer = self._peers.by_pidfd(fd)
            if peer is not None:
                worked = True
                self._give_up(peer)
        return worked

    def _handle(self, received: Received) -> None:
        message = received.message
        if message.kind is MessageKind.CONNECT:
            try:
                self._take_introduction(received)
            except RefusedError as error:
                self._refuse(received, error)
            return
        if message.kind is MessageKind.REFUSE:
            self._take_refusal(received)
            return
        if not received.is_trusted:
            self._socket.dropped += 1
            return
        peer = self._peers.find(received.gid)
        if peer is None or peer.pid != received.pid:
            return
        if message.kind is MessageKind.UNMAP:
            peer.unmap(message.first)
        elif received.fds:
            peer.map(message.first, received.fds[0])
        else:
            self._note_lost_memory(received)

    def _note_lost_memory(self, received: Received) -> None:
        self._socket.dropped += 1
        if not self._has_lost_memory:
            self._has_lost_memory = True
            _log.warning(
                "shared memory of process %d is not mapped, so copies are slower: %s; "
                "further cases are only counted (messages_dropped)",
                received.pid,
                refusal_text(Refusal.NO_DESCRIPTORS),
            )

    def _take_introduction(self, received: Received) -> None:
        theirs, ours = received.message.first, received.message.second
        if not received.is_trusted:
            self._note_other_user(received)
            raise RefusedError(Refusal.OTHER_USER)
        qp = self.qps.get(index_of(ours))
        if qp is None or qp.handle != ours:
            raise RefusedError(Refusal.NO_SUCH_QP)
        offers = self._offers.setdefault(ours, {})
        if (received.gid, theirs) in offers or qp.is_attached_to(received.gid, theirs):
            return  # a duplicate
        if not qp.may_take(received.gid, theirs):
            raise RefusedError(Refusal.TAKEN)
        if len(offers) >= MAX_OFFERS:
            raise RefusedError(Refusal.TOO_MANY_OFFERS)
        if received.has_lost_fds:
            raise RefusedError(Refusal.NO_DESCRIPTORS)
        if len(received.fds) != 2:
            raise RefusedError(Refusal.BAD_MEMORY)
        if received.pid <= 0 and received.pidfd < 0:
            raise RefusedError(Refusal.UNSEEN)
        try:
            offers[received.gid, theirs] = self._offer(received)
        except ProtocolError as error:
            raise RefusedError(Refusal.BAD_MEMORY, str(error)) from error
        except (CapacityError, OSError) as error:
            raise RefusedError(Refusal.NO_CAPACITY, str(error)) from error
        self._take_offer(qp)

    def _note_other_user(self, received: Received) -> None:
        """Fail the queue pair that awaits another user's device, or its later ``connect``."""
        qp = self.qps.get(index_of(received.message.second))
        if qp is not None:
            qp.other_users_gid = received.gid
            if qp.awaits(received.gid, received.message.first):
                self._fail(qp)

    def _offer(self, received: Received) -> Offer:
        """Map the channel and board of a CONNECT; undo everything on failure."""
        message = received.message
        bell = self._socket.bell_address(received.gid)
        who = Introduction(received.gid, received.pid, message.third, received.pidfd, bell)
        with ExitStack() as undo:
            channel = map_of_peer(received.fds[0], CHANNEL_BYTES)
            undo.callback(channel.close)
            peer, is_new = self._peers.meet(who, received.fds[1])
            if is_new:
                undo.callback(self._peers.forget, peer)
                self._epoll.register(peer.pidfd, select.EPOLLIN)
            elif peer.given_up:
                raise RefusedError(Refusal.GIVEN_UP)
            peer.users += 1
            undo.pop_all()
        return Offer(peer, channel)

    def _refuse(self, received: Received, error: RefusedError) -> None:
        """Answer a CONNECT with REFUSE, and log each reason once."""
        self._state.context.offers_refused += 1
        if error.refusal not in self._refused:
            self._refused.add(error.refusal)
            _log.warning(
                "process %d is refused: %s; further refusals for this reason are only "
                "counted (offers_refused)",
                received.pid,
                error,
            )
        theirs, ours = received.message.first, received.message.second
        answer = Message(MessageKind.REFUSE, theirs, ours, error.refusal)
        if received.is_trusted:
            self._try_send(received.gid, answer)
        else:
            self._socket.try_once(received.gid, answer)

    def _take_refusal(self, received: Received) -> None:
        message = received.message
        qp = self.qps.get(index_of(message.first))
        if qp is None or qp.handle != message.first or not qp.awaits(received.gid, message.second):
            return
        self._state.context.connects_refused += 1
        _log.warning(
            "queue pair %#x cannot be connected with process %d: %s",
            qp.handle,
            received.pid,
            refusal_text(message.third),
        )
        self._fail(qp)

    def _take_offer(self, qp: QpLink) -> None:
        """Attach a connected queue pair to its peer, if the peer's offer has arrived."""
        if qp.remote is None or not qp.awaits_peer:
            return
        offer = self._offers.get(qp.handle, {}).pop((qp.remote.gid, qp.remote.qp_num), None)
        self._drop_offers(qp, Refusal.TAKEN)
        if offer is None:
            return
        qp.peer, qp.outbound = offer.peer, offer.channel
        entry = self._state.qps[index_of(qp.handle)]
        entry.peer = offer.peer.index
        entry.outbound = offer.channel.address
        entry.attached = 1
        self._stop_waiting(qp)
        if not self._socket.vouches_for(offer.peer.gid):
            self._tell_all_maps(offer.peer.gid)
        kernels.kick_sleepers(self._state.address)

    def _drop_offers(self, qp: QpLink, refusal: Refusal) -> None:
        """Refuse and release the queue pair's remaining offers."""
        for (gid, theirs), offer in self._offers.pop(qp.handle, {}).items():
            offer.channel.close()
            self._leave(offer.peer)
            self._state.context.offers_refused += 1
            self._try_send(gid, Message(MessageKind.REFUSE, theirs, qp.handle, refusal))

    def _stop_waiting(self, qp: QpLink) -> None:
        if qp.awaits_peer:
            qp.awaits_peer = False
            self._state.context.unattached -= 1

    def _fail(self, qp: QpLink) -> None:
        kernels.give_up_peer(self._state.address, index_of(qp.handle))
        self._stop_waiting(qp)

    def _end_waiting(self, gid: bytes) -> None:
        """Fail the queue pairs that await a vanished device. Attached ones find out later, in order
        with the messages that it sent."""
        for qp in list(self._told.get(gid, ())):
            if qp.awaits_peer:
                _log.warning("queue pair %#x: its peer has closed before it answered", qp.handle)
                self._fail(qp)

    def _end_all(self, gid: bytes, reason: str) -> None:
        """Fail all queue pairs to a device that does not read its messages."""
        self._socket.backlogs.drop(gid)
        ended = self._told.pop(gid, [])
        for qp in ended:
            self._fail(qp)
        peer = self._peers.find(gid)
        if peer is not None:
            self._give_up(peer)
        if ended:
            _log.error("%s; its queue pairs end (%d)", reason, len(ended))

    def disconnect(self, qp: QpLink) -> None:
        """Mark a queue pair closed for both ends. Call ``part`` once running copies have ended."""
        del self.qps[index_of(qp.handle)]
        qp.tell_closed()
        if qp.outbound is not None:
            kernels.notify(self._state.address, index_of(qp.handle))
        self._drop_offers(qp, Refusal.NO_SUCH_QP)
        self._stop_waiting(qp)
        if qp.remote is not None and qp in (told := self._told.get(qp.remote.gid, [])):
            told.remove(qp)
            if not told:
                del self._told[qp.remote.gid]
        self.parting.append(qp)

    def part(self, qp: QpLink) -> None:
        """Release a closed queue pair's channels and its peer."""
        if qp not in self.parting:
            return
        self.parting.remove(qp)
        if qp.outbound is not None:
            qp.outbound.close()
            qp.outbound = None
        if qp.peer is not None:
            self._leave(qp.peer)
            qp.peer = None
        qp.channel.close()

    def await_quiet(
        self, lock: AbstractContextManager[None], buffer: object, only: QpLink | None = None
    ) -> bool:
        """Wait for running copies, on all queue pairs or ``only`` one; return whether all ended.

        The lock is released between polls. A peer that times out is stopped or hostile and is given
        up. ``buffer`` is then kept until that process dies, so the memory is not reused.
        """
        with lock:
            qps = [*self.qps.values(), *self.parting] if only is None else [only]
            copies = [Copy(qp.channel, qp.peer) for qp in qps if qp.peer is not None]
            early = [qp for qp in qps if self._allocations.revocable and qp.has_early_copy()]
            for qp in early:
                if qp.is_open:
                    self._fail(qp)
            if all(copy.has_ended() for copy in copies):
                return not early
            self._waits += 1
            for copy in copies:
                copy.peer.users += 1
        try:
            self._await_copies(lock, copies)
            with lock:
                return not early and all(copy.has_ended() for copy in copies)
        finally:
            with lock:
                self._waits -= 1
                for copy in copies:
                    if copy.peer.given_up and buffer is not None and not copy.has_ended():
                        self._quarantine.append((copy.peer, buffer))
                    else:
                        self._leave(copy.peer)

    def _await_copies(self, lock: AbstractContextManager[None], copies: list[Copy]) -> None:
        """Poll until each copy has ended; give up the peers that miss the deadline."""
        timeout_s = REVOCABLE_QUIET_TIMEOUT_S if self._allocations.revocable else QUIET_TIMEOUT_S
        deadline_s = time.monotonic() + timeout_s
        pause_s = 0.0
        while True:
            with lock:
                late = time.monotonic() > deadline_s
                busy = {one.peer for one in copies if not (one.has_ended() or one.peer.given_up)}
                if late or not busy:
                    for peer in busy:
                        _log.warning(
                            "process %d has stopped in the middle of a copy: it is given up",
                            peer.pid,
                        )
                        self._give_up(peer)
                    return
            time.sleep(pause_s)
            pause_s = min(max(2 * pause_s, _FIRST_PAUSE_S), _MAX_PAUSE_S)

    def _give_up(self, peer: PeerDevice) -> None:
        """Fail all queue pairs of a dead or stalled peer."""
        for qp in list(self.qps.values()):
            if qp.peer is peer:
                kernels.give_up_peer(self._state.address, index_of(qp.handle))
        if not peer.given_up:
            peer.given_up = True
            self._epoll.unregister(peer.pidfd)

    def _leave(self, peer: PeerDevice) -> None:
        peer.users -= 1
        if peer.users == 0:
            if not peer.given_up:
                self._epoll.unregister(peer.pidfd)
            self._peers.forget(peer)

    def abandon(self) -> None:
        """Close a forked child's copies of everything, without notifying peers."""
        for qp in (*self.qps.values(), *self.parting):
            qp.abandon()
        self.qps.clear()
        self.parting.clear()
        self.close()

    def close(self) -> None:
        """Close the peers and the sockets."""
        self._peers.close()
        self._socket.close()
        self._epoll.close()
