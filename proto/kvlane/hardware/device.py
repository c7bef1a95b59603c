"""An opened port of an RDMA device."""

from __future__ import annotations

import errno
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane.errors import ConfigError, VerbsError
from kvlane.hardware import forking, pointers
from kvlane.hardware.binding import Binding
from kvlane.hardware.compiled_verbs import CompiledVerbs
from kvlane.hardware.completion_queue import HardwareCq
from kvlane.hardware.core import DeviceCore
from kvlane.hardware.events import AsyncEvents
from kvlane.hardware.failures import CREATING, DESTROYING, REGISTERING, errno_of, failing
from kvlane.hardware.options import HardwareOptions
from kvlane.hardware.queue_pair import HardwareQp
from kvlane.hardware.selection import choose_port, port_now
from kvlane.hardware.sysfs import port_folder, read_counters
from kvlane.system.anonymous_pages import anonymous_memory
from kvlane.verbs import protocols
from kvlane.verbs.enums import AccessFlags
from kvlane.verbs.health import PortHealth
from kvlane.verbs.protocols import QpOptions

_REMOTE_CHANGES = AccessFlags.REMOTE_WRITE | AccessFlags.REMOTE_ATOMIC
_RELAXED = int(AccessFlags.RELAXED_ORDERING)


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
            self._mr = self._registered(pd, int(access))
        self.lkey = int(self._mr.lkey)
        self.rkey = int(self._mr.rkey)

    def _registered(self, pd: Any, access: int) -> Any:
        """Register the memory, and do without relaxed ordering if the device refuses that."""
        binding = self._core.binding
        try:
            return binding.mr.MR(pd, self.length, access, address=self.addr)
        except binding.error as error:
            if not access & _RELAXED or errno_of(error) not in (errno.EINVAL, errno.EOPNOTSUPP):
                raise
        return self._registered(pd, access & ~_RELAXED)

    def close(self) -> None:
        """Deregister."""
        with self._core.lock:
            if not self._core.has(self):
                return
            with failing(self._core.binding, "deregistering memory", DESTROYING):
                self._mr.close()
            self._buffer = None
            self._core.forget(self)


class HardwareDevice:
    """One port, with one protection domain."""

    def __init__(
        self, binding: Binding, options: HardwareOptions, *, may_be_down: bool = False
    ) -> None:
        self._port = port = choose_port(binding, options, may_be_down=may_be_down)
        self._core = DeviceCore(binding)
        with failing(binding, f"setting up {port.name}", CREATING), ExitStack() as undo:
            undo.callback(port.context.close)
            forking.protect_pages(binding)
            self._limits: Any = port.context.query_device()
            self._pd = binding.pd.PD(port.context)
            undo.callback(self._pd.close)
            pointer, context = pointers.context_of(port.context)
            self._events = AsyncEvents(pointer, context.async_fd, port.number, binding.function)
            self._verbs = CompiledVerbs(context, binding.function, port.max_message_bytes)
            undo.pop_all()
        self._is_open = True
        self.calls = self._verbs.calls
        self.max_message_bytes = port.max_message_bytes
        self.moves_alone = True
        self.name, self.port_name = str(port), f"{port.name} port {port.number}"
        self.options = port.options
        forking.protect_objects(self)

    def alloc(self, nbytes: int) -> NDArray[np.uint8]:
        """Private zeroed memory, in huge pages if it is large enough."""
        return anonymous_memory(nbytes)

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
        with self._verbs.lock, self._core.lock:
            self._require_open()
            self._require_within("entries of a completion queue", depth, "max_cqe")
            cq = HardwareCq(self._core, self._verbs, self._port.context, depth)
            self._core.remember(cq)
            return cq

    def create_qp(self, cq: HardwareCq, options: QpOptions) -> HardwareQp:
        """A queue pair in INIT."""
        if options.protected:
            raise VerbsError(
                "libibverbs cannot set up PSP; encrypt in the NIC (IPsec or MACsec) and set "
                "data_path to plain"
            )
        with self._verbs.lock, self._core.lock:
            self._require_open()
            if not self._core.has(cq):
                raise VerbsError("the completion queue is closed, or belongs to another device")
            self._require_within("max_send_wr", options.max_send_wr, "max_qp_wr")
            self._require_within("max_recv_wr", options.max_recv_wr, "max_qp_wr")
            # The peer relies on this value, so silently lowering it would break the connection.
            for limit in ("max_qp_rd_atom", "max_qp_init_rd_atom"):
                self._require_within("max_rd_atomic", options.max_rd_atomic, limit)
            port = port_now(self._core.binding, self._port)
            qp = HardwareQp(self._core, self._verbs, port, self._pd, cq, options)
            self._core.remember(qp)
            return qp

    def progress(self) -> bool:
        """Return False: hardware needs no driving."""
        return False

    def wait(self, timeout_ms: float, wake_fd: int = -1) -> None:
        """Sleep until a completion comes, ``wake_fd`` is readable or time is up."""
        self._verbs.wait(timeout_ms, wake_fd)

    def hold(self) -> AbstractContextManager[None]:
        """Reserve the data path for this thread."""
        return self._verbs.lock

    def take_fault(self) -> BaseException | None:
        """Return and clear the error of a failed function in ``calls``."""
        return self._verbs.take_fault()

    def health(self) -> PortHealth:
        """Take the asynchronous events, and query the port."""
        with self._core.lock:
            if not self._is_open:
                return PortHealth()
            events = self._events.take(), self._events.failure
            incident, failure = (text and f"{self.port_name} {text}" for text in events)
            try:
                port_now(self._core.binding, self._port)
            except (ConfigError, VerbsError) as error:
                return PortHealth(str(error).partition(";")[0], failure)
            return PortHealth("", failure, incident)

    def counters(self) -> dict[str, int]:
        """Return the port's counters from sysfs, if there are any."""
        return read_counters(port_folder(self._port.name, self._port.number))

    def close(self) -> None:
        """Close the queues and regions, then the protection domain and the device."""
        with self._verbs.lock, self._core.lock:
            if not self._is_open:
                return
            self._is_open = False
            self._verbs.close()
            try:
                self._core.close_all()
            finally:
                with failing(self._core.binding, f"closing {self._port.name}", DESTROYING):
                    self._pd.close()
                    self._port.context.close()

    def leave_to_parent(self) -> None:
        """In a forked child: count as closed, and destroy nothing."""
        self._is_open = False
        self._core.leave_to_parent()
        self._verbs.leave_to_parent()

    def _require_open(self) -> None:
        if not self._is_open:
            raise VerbsError("the device is closed")

    def _require_within(self, what: str, value: int, limit: str) -> None:
        most = int(getattr(self._limits, limit))
        if value > most:
            raise VerbsError(f"{what}: {self._port.name} has at most {most} ({limit}), not {value}")
