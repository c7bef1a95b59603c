"""``ShmDevice``: verbs between processes of one host, over shared memory."""

from __future__ import annotations

import ctypes
import os
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager

import numpy as np
from numpy.typing import NDArray

from kvlane.base.system.anonymous_pages import advise_huge_pages
from kvlane.errors import CapacityError, QueueFullError, VerbsError
from kvlane.kernels.native.calls import PROTOTYPE
from kvlane.kernels.native.records import Address
from kvlane.limits import ROCE_V2_UDP_PORT
from kvlane.transport.shared_memory import populate
from kvlane.transport.shm import _entry_kernels as kernels
from kvlane.transport.shm.channels import AUTO_CHANNELS, Channels
from kvlane.transport.shm.connections import Connections
from kvlane.transport.shm.control_socket import ControlSocket
from kvlane.transport.shm.layout import MAX_MESSAGE_BYTES
from kvlane.transport.shm.peers import QpLink, Reach, why_not_reached
from kvlane.transport.shm.regions import NOWHERE, REMOTE, Allocations, Board
from kvlane.transport.shm.state import State, index_of
from kvlane.transport.verbs.calls import FAULT, PostResult
from kvlane.transport.verbs.device_lock import waking_lock
from kvlane.transport.verbs.enums import AccessFlags, QpState
from kvlane.transport.verbs.faults import fault_error, verb_calls
from kvlane.transport.verbs.forks import guard
from kvlane.transport.verbs.protocols import QpEndpoint, QpOptions, require_registrable
from kvlane.transport.verbs.records import RecordArray

_MTU_BYTES = 4096
"""A nominal MTU. The link has no packets, but the control plane requires an MTU and a port."""


class ShmRegion:
    """Registered memory."""

    def __init__(self, device: ShmDevice, buffer: NDArray[np.uint8], key: int) -> None:
        self._device = device
        self._buffer: NDArray[np.uint8] | None = buffer
        self.addr = int(buffer.ctypes.data)
        self.length = int(buffer.nbytes)
        self.lkey = self.rkey = key
        self.was_shared = False
        """Whether peers were ever told to reach it through a mapping."""

    def close(self) -> None:
        """Deregister: no access after this returns."""
        if self._buffer is not None:
            self._device.deregister(self, self._buffer)
            self._buffer = None

    def abandon(self) -> None:
        """Release the buffer in a forked child."""
        self._buffer = None


class ShmCq:
    """A completion queue."""

    def __init__(self, device: ShmDevice, handle: int) -> None:
        self._device = device
        self.handle = handle

    def poll(self, out: RecordArray) -> int:
        """Move completions into ``out``."""
        with self._device.lock:
            return self._device.check(
                kernels.poll_cq(self._device.state.address, self.handle, out.ctypes.data, len(out))
            )

    def close(self) -> None:
        """Destroy."""
        with self._device.lock:
            if self._device._cqs.pop(self.handle, None) is not None:
                self._device.state.remove_cq(self.handle)


class ShmQp(QpLink):
    """A reliable connected queue pair."""

    def __init__(self, device: ShmDevice, cq: ShmCq, options: QpOptions) -> None:
        super().__init__(device.state, cq.handle, options)
        self._device = device
        self.endpoint = QpEndpoint(device.gid, ROCE_V2_UDP_PORT, self.handle, 0, _MTU_BYTES)

    @property
    def state(self) -> QpState:
        """The state now."""
        with self._device.lock:
            if not self.is_open:
                return QpState.RESET
            return QpState(int(self._device.state.qps.state[index_of(self.handle)]))

    def connect(self, remote: QpEndpoint) -> None:
        """Move from INIT to RTS. The peer may connect earlier or later."""
        with self._device.lock:
            self._require_open()
            if self.state is not QpState.INIT:
                raise VerbsError("the queue pair is connected already, or has failed")
            self._device._connections.connect(self, remote)

    def post_recv(self, requests: RecordArray) -> None:
        """Post receives."""
        self._post(kernels.post_recv, requests)

    def post_send(self, requests: RecordArray) -> None:
        """Post sends; the first of them are carried out before this returns."""
        self._post(kernels.post_send, requests)

    def rouse_peer(self) -> None:
        """Wake the peer's process if it sleeps."""
        with self._device.lock:
            if self.is_open and self.outbound is not None:
                kernels.notify(self._device.state.address, index_of(self.handle))

    def _post(self, kernel: Callable[..., int], requests: RecordArray) -> None:
        requests = np.ascontiguousarray(requests)
        with self._device.lock:
            self._require_open()
            posted = self._device.check(
                kernel(self._device.state.address, self.handle, requests.ctypes.data, len(requests))
            )
        if posted == PostResult.QUEUE_FULL:
            raise QueueFullError(f"the queue has no room for {len(requests)} requests")

    def _require_open(self) -> None:
        if not self.is_open:
            raise VerbsError("the queue pair is closed")

    def close(self) -> None:
        """Destroy: no late write can land after this."""
        self._device.remove_qp(self)


class ShmDevice:
    """A device with one protection domain. It has no thread; its callers drive it."""

    max_message_bytes = MAX_MESSAGE_BYTES
    protection = "local"

    def __init__(
        self,
        reach: Reach = why_not_reached,
        channels: int = AUTO_CHANNELS,
        *,
        directory: str = "",
        revocable: bool = False,
    ) -> None:
        kernels.compile_kernels()
        socket = ControlSocket(directory)
        self.state = State()
        self._context = self.state.context
        self._board = Board()
        self._allocations = Allocations(revocable=revocable)
        self._revocable = revocable
        self._bounced_keys: set[int] = set()
        """A revocable device's remote keys of memory that is not shared."""
        self._loans: dict[int, int] = {}
        """The ID of each borrowed allocation, by the key of its region."""
        self._kick = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._connections = Connections(socket, self.state, self._board, self._allocations, reach)
        self._context.board = self._board.address
        self._context.pid = os.getpid()
        self._context.reaches_itself = (
            not revocable and reach(os.getpid(), self._board.address) == 0
        )
        self._context.kick_fd = self._kick
        self._channels = Channels(channels)
        self._context.channels = self._channels.address
        self._regions: dict[int, ShmRegion] = {}
        self._cqs: dict[int, ShmCq] = {}
        attend = weakref.WeakMethod(self._attend)
        self._attend_entry = PROTOTYPE(
            lambda *_: FAULT if (method := attend()) is None else method()
        )
        self._context.attend = ctypes.cast(self._attend_entry, ctypes.c_void_p).value
        self.lock = waking_lock(self._context)
        self._attend_error: BaseException | None = None
        self._is_closing = False
        self._released = False
        self.gid = self._connections.gid
        self.name = f"shared memory of this machine, GID {self.gid.hex()}"
        self.calls = verb_calls(kernels, self.state.address, Address(self._context.wanted))
        guard(self)

    @property
    def moves_alone(self) -> bool:
        """Whether transfers need no help from the memory's owner: none was or will be bounced."""
        return not self._context.bounced_bytes and not self._bounced_keys

    def alloc(self, nbytes: int, *, is_sparse: bool = False) -> NDArray[np.uint8]:
        """Zeroed pages that peers can map."""
        with self.lock:
            self._require_open()
            self._connections.sweep()
            return self._allocations.allocate(nbytes, is_sparse=is_sparse)

    def populate(self, addr: int, nbytes: int) -> bool:
        """Give pages to a part of a sparse allocation; return False if memory is short."""
        return populate(addr, nbytes)

    def register(self, buffer: NDArray[np.uint8], access: AccessFlags) -> ShmRegion:
        """Register a contiguous array."""
        require_registrable(buffer, access)
        changes = access & (AccessFlags.REMOTE_WRITE | AccessFlags.REMOTE_ATOMIC)
        if changes and not access & AccessFlags.LOCAL_WRITE:
            raise VerbsError("remote write or atomic access needs local write as well")
        with self.lock:
            self._require_open()
            place = NOWHERE
            found = self._allocations.find(int(buffer.ctypes.data), int(buffer.nbytes))
            if found is None and access & REMOTE:
                found = self._allocations.borrow(int(buffer.ctypes.data), int(buffer.nbytes))
            if found is None:
                advise_huge_pages(int(buffer.ctypes.data), int(buffer.nbytes))
            elif access & REMOTE and not found[0].is_withdrawn:
                allocation, offset = found
                place = (allocation.map_id, offset)
                self._connections.announce(allocation)
            loan = found[0].map_id if found is not None and found[0].is_borrowed else None
            try:
                key = self._board.add(int(buffer.ctypes.data), int(buffer.nbytes), access, place)
            except CapacityError:
                self._end_loan(loan)
                raise
            if loan is not None:
                self._loans[key] = loan
            self._regions[key] = ShmRegion(self, buffer, key)
            self._regions[key].was_shared = place != NOWHERE
            if self._revocable and access & REMOTE and place == NOWHERE:
                self._bounced_keys.add(key)
            return self._regions[key]

    def deregister(self, region: ShmRegion, buffer: NDArray[np.uint8]) -> None:
        """Revoke the region's key and wait for the peers' running copies."""
        with self.lock:
            if self._released:
                return
            is_first = self._regions.pop(region.lkey, None) is not None
            if is_first:
                self._board.revoke(region.lkey)
                self._bounced_keys.discard(region.lkey)
        if not self._revocable:
            self._connections.await_quiet(self.lock, buffer)
        elif region.was_shared and not self._connections.await_quiet(self.lock, None):
            self._take_memory_back()
        with self.lock:
            if is_first:
                self._board.forget(region.lkey)
            self._end_loan(self._loans.pop(region.lkey, None))
            self._release_if_closed()

    def _take_memory_back(self) -> None:
        """Detach all shared memory, since a stopped peer may finish its copy to any part of it."""
        with self.lock:
            shared = self._allocations.announced()
            for allocation in shared:
                allocation.is_withdrawn = True
            for key, region in self._regions.items():
                if region.was_shared:
                    self._board.unshare(key)
                    self._bounced_keys.add(key)
        # The running copies of other peers must land before the pages are replaced.
        self._connections.await_quiet(self.lock, None)
        with self.lock:
            for allocation in shared:
                self._allocations.detach(allocation)

    def _end_loan(self, map_id: int | None) -> None:
        if map_id is not None:
            self._allocations.give_back(map_id)
            self._connections.sweep()

    def create_cq(self, depth: int) -> ShmCq:
        """A completion queue."""
        with self.lock:
            self._require_open()
            cq = ShmCq(self, self.state.add_cq(depth))
            self._cqs[cq.handle] = cq
            return cq

    def create_qp(self, cq: ShmCq, options: QpOptions) -> ShmQp:
        """A queue pair in INIT."""
        with self.lock:
            self._require_open()
            if cq.handle not in self._cqs:
                raise VerbsError("the completion queue is closed")
            qp = ShmQp(self, cq, options)
            self._connections.qps[index_of(qp.handle)] = qp
            return qp

    def remove_qp(self, qp: QpLink) -> None:
        """Close a queue pair, notify its peer, and wait for the peer's running copy."""
        with self.lock:
            if qp.is_open:
                qp.is_open = False
                self._connections.disconnect(qp)
                kernels.forget(self.state.address, index_of(qp.cq_handle), qp.handle)
                self.state.remove_qp(qp.handle)
            elif self._released:
                return
        # Wait even if another thread closed it, so that no write lands after this returns.
        is_quiet = self._connections.await_quiet(self.lock, None, qp)
        if self._revocable and not is_quiet:
            self._take_memory_back()
        with self.lock:
            self._connections.part(qp)
            self._release_if_closed()

    def progress(self) -> bool:
        """Do pending work; True when there was any."""
        with self.lock:
            worked = kernels.progress(self.state.address, 0, 0, 0)
            if worked == FAULT:
                raise self.take_fault() or VerbsError("the device failed; reopen it")
            return bool(worked)

    def wait(self, timeout_ms: float, wake_fd: int = -1) -> None:
        """Sleep until there may be work; others may use the device meanwhile."""
        with self.lock:
            if not kernels.prepare_sleep(self.state.address):
                return
        readable = 0
        try:
            readable = kernels.doze(self.state.address, int(timeout_ms * 1e6), wake_fd)
        finally:
            with self.lock:
                kernels.end_sleep(self.state.address, readable)
                self._release_if_closed()

    def hold(self) -> AbstractContextManager[None]:
        """Return the lock that reserves the device for one thread."""
        return self.lock

    def take_fault(self) -> BaseException | None:
        """Return and clear the error of a failed function in ``calls``."""
        with self.lock:
            error, self._attend_error = self._attend_error, None
            self._context.has_fault = 0
            fault, self._context.fault = int(self._context.fault), 0
            return fault_error(fault) if fault else error or self._channels.take_fault()

    def check(self, result: int) -> int:
        """Return a kernel's result, or raise ``VerbsError`` if it is ``FAULT``."""
        fault, self._context.fault = int(self._context.fault), 0
        if result == FAULT:
            raise fault_error(fault)
        return result

    def counters(self) -> dict[str, int]:
        """Return the counters, named like the emulated NIC's where possible."""
        with self.lock:
            return self.state.counters() | self._channels.counters()

    def _attend(self) -> int:
        """Handle control messages, dead peers and freed memory. Kernels call this.

        Exceptions (bugs or signals) cannot cross compiled code and are saved for ``take_fault``.
        """
        try:
            return int(self._connections.attend())
        except BaseException as error:
            self._attend_error = self._attend_error or error
            self._context.has_fault = 1
            return FAULT

    def _require_open(self) -> None:
        if self._is_closing or self._context.closed:
            raise VerbsError("the device is closed")

    def close(self) -> None:
        """Close all queues and regions, and wake sleeping threads."""
        with self.lock:
            if self._context.closed:
                return
            self._is_closing = True
            qps = (*self._connections.qps.values(), *self._connections.parting)
            opened: list[ShmCq | ShmRegion] = [*self._cqs.values(), *self._regions.values()]
        for qp in qps:
            self.remove_qp(qp)
        for each in opened:
            each.close()
        with self.lock:
            if self._context.closed:
                return
            self._context.closed = 1
            kernels.kick_sleepers(self.state.address)
            self._release_if_closed()

    def _release_if_closed(self) -> None:
        """Release a closed device's resources once no thread sleeps or waits on it."""
        in_use = self._context.sleepers or self._connections.is_in_use
        if not self._context.closed or self._released or in_use:
            return
        for qp in list(self._connections.parting):
            self._connections.part(qp)
        self._released = True
        self._channels.close()
        self._connections.close()
        self._allocations.close()
        os.close(self._kick)
        self._board.close()

    def after_fork_in_child(self) -> None:
        """Close a forked child's copy of the device without disturbing the parent."""
        self.lock = waking_lock(self._context)
        if self._released:
            return
        self._context.closed = self._released = True
        self.state.abandon()
        for region in self._regions.values():
            region.abandon()
        self._regions.clear()
        self._cqs.clear()
        self._connections.abandon()
        os.close(self._kick)
        self._board.close()
