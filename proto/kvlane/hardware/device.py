"""An opened port of an RDMA device."""

from __future__ import annotations

import math
import mmap
import select
from collections.abc import Iterable
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.errors import VerbsError
from kvlane.hardware.binding import Binding, close_with_events
from kvlane.hardware.completion_queue import HardwareCq
from kvlane.hardware.core import DeviceCore, Sleepers
from kvlane.hardware.failures import CREATING, DESTROYING, REGISTERING, failing
from kvlane.hardware.options import HardwareOptions
from kvlane.hardware.queue_pair import HardwareQp
from kvlane.hardware.requests import SendRequests
from kvlane.hardware.selection import choose_port, port_now
from kvlane.hardware.sysfs import port_folder, read_counters
from kvlane.verbs import protocols
from kvlane.verbs.calls import DeviceOfMethods
from kvlane.verbs.enums import AccessFlags
from kvlane.verbs.protocols import QpOptions

_REMOTE_CHANGES = AccessFlags.REMOTE_WRITE | AccessFlags.REMOTE_ATOMIC


def require_registrable(buffer: NDArray[np.uint8], access: AccessFlags) -> None:
    """Raise ``VerbsError`` if hardware cannot register the memory with this access."""
    protocols.require_registrable(buffer, access)
    if access & _REMOTE_CHANGES and not access & AccessFlags.LOCAL_WRITE:
        raise VerbsError("remote write or atomic access needs local write access besides")
    if access & AccessFlags.ON_DEMAND:
        # Its page faults stall a queue pair for milliseconds, and not every device has it.
        raise VerbsError("memory is registered pinned, never on demand; leave ON_DEMAND out")


class HardwareRegion:
    """A memory region over an array, which it keeps alive until it is closed."""

    def __init__(
        self, core: DeviceCore, pd: Any, buffer: NDArray[np.uint8], access: AccessFlags
    ) -> None:
        require_registrable(buffer, access)
        self._core = core
        self._buffer: NDArray[np.uint8] | None = buffer
        self.addr = int(buffer.ctypes.data)
        self.length = int(buffer.nbytes)
        binding = core.binding
        with core.lock, failing(binding, f"registering {self.length} bytes", REGISTERING):
            self._mr = binding.mr.MR(pd, self.length, int(access), address=self.addr)
        self.lkey = int(self._mr.lkey)
        self.rkey = int(self._mr.rkey)

    def close(self) -> None:
        """Deregister."""
        with self._core.lock:
            if self._buffer is None:
                return
            with failing(self._core.binding, "deregistering memory", DESTROYING):
                self._mr.close()
            self._buffer = None
            self._core.forget(self)


class HardwareDevice(DeviceOfMethods):
    """One port, with one protection domain."""

    def __init__(self, binding: Binding, options: HardwareOptions) -> None:
        super().__init__()
        self._port = port = choose_port(binding, options)
        self._core = DeviceCore(binding)
        try:
            with failing(binding, f"setting up {port.name}", CREATING):
                self._limits: Any = port.context.query_device()
                self._pd = binding.pd.PD(port.context)
        except VerbsError:
            close_with_events(port.context)
            raise
        self._cqs: dict[HardwareCq, None] = {}
        self._sleepers = Sleepers()
        self._send_requests = SendRequests(binding)
        self._is_open = True
        self.max_message_bytes = port.max_message_bytes
        self.moves_alone = True
        self.name = f"{port.name} port {port.number}, GID {port.gid}, MTU {port.mtu_bytes}"

    def alloc(self, nbytes: int) -> NDArray[np.uint8]:
        """Page-aligned zeroed memory."""
        return np.frombuffer(mmap.mmap(-1, max(nbytes, 1)), np.uint8)[:nbytes]

    def register(self, buffer: NDArray[np.uint8], access: AccessFlags) -> HardwareRegion:
        """Register a contiguous array, pinned."""
        with self._core.lock:
            self._require_open()
            # Check here, because the device's EINVAL or ENOMEM would be ambiguous.
            self._require_within("bytes of a memory region", buffer.nbytes, "max_mr_size")
            region = HardwareRegion(self._core, self._pd, buffer, access)
            self._core.remember(region)
            return region

    def create_cq(self, depth: int) -> HardwareCq:
        """A completion queue."""
        with self._core.lock:
            self._require_open()
            self._require_within("entries of a completion queue", depth, "max_cqe")
            cq = HardwareCq(self._core, self._port.context, depth, self._sleepers, self.methods)
            self._core.remember(cq)
            self._cqs[cq] = None
            self._sleepers.kick()  # sleeping threads do not watch the new queue yet
            return cq

    def create_qp(self, cq: HardwareCq, options: QpOptions) -> HardwareQp:
        """A queue pair in INIT."""
        if options.protected:
            raise VerbsError(
                "libibverbs cannot set up PSP; encrypt in the NIC (IPsec or MACsec) and set "
                "data_path to plain"
            )
        with self._core.lock:
            self._require_open()
            self._require_within("max_send_wr", options.max_send_wr, "max_qp_wr")
            self._require_within("max_recv_wr", options.max_recv_wr, "max_qp_wr")
            # The peer relies on this value, so silently lowering it would break the connection.
            for limit in ("max_qp_rd_atom", "max_qp_init_rd_atom"):
                self._require_within("max_rd_atomic", options.max_rd_atomic, limit)
            port = port_now(self._core.binding, self._port)
            qp = HardwareQp(
                self._core, port, self._pd, cq, options, self._send_requests, self.methods
            )
            self._core.remember(qp)
            return qp

    def progress(self) -> bool:
        """Return False: hardware needs no driving."""
        return False

    def wait(self, timeout_ms: float, wake_fd: int = -1) -> None:
        """Sleep until a completion comes, ``wake_fd`` is readable or time is up."""
        with self._core.lock:
            if not self._is_open or any(cq.arm() for cq in self._open_cqs()):
                return
            descriptors = [cq.fd for cq in self._cqs]
            self._sleepers.enter()
        ready: set[int] = set()
        try:
            ready = _sleep((*descriptors, self._sleepers.fd, wake_fd), timeout_ms)
        finally:
            with self._core.lock:
                self._sleepers.leave()
                for cq in self._open_cqs():
                    if cq.fd in ready and cq.take_event():
                        self._sleepers.kick()

    def counters(self) -> dict[str, int]:
        """Return the port's counters from sysfs, if there are any."""
        return read_counters(port_folder(self._port.name, self._port.number))

    def close(self) -> None:
        """Close the queues and regions, then the protection domain and the device."""
        with self._core.lock:
            if not self._is_open:
                return
            self._is_open = False
            self._sleepers.close()
            try:
                self._core.close_all()
            finally:
                with failing(self._core.binding, f"closing {self._port.name}", DESTROYING):
                    self._pd.close()
                    close_with_events(self._port.context)
                self._send_requests.close()

    def _open_cqs(self) -> list[HardwareCq]:
        for cq in [cq for cq in self._cqs if not cq.is_open]:
            del self._cqs[cq]
        return list(self._cqs)

    def _require_open(self) -> None:
        if not self._is_open:
            raise VerbsError("the device is closed")

    def _require_within(self, what: str, value: int, limit: str) -> None:
        most = int(getattr(self._limits, limit))
        if value > most:
            raise VerbsError(f"{what}: {self._port.name} has at most {most} ({limit}), not {value}")


def _sleep(descriptors: Iterable[int], timeout_ms: float) -> set[int]:
    """Sleep until input or timeout; return the ready descriptors."""
    poller = select.poll()
    for fd in descriptors:
        if fd >= 0:
            poller.register(fd, select.POLLIN)
    return {fd for fd, _ in poller.poll(math.ceil(timeout_ms))}
