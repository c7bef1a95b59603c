"""A device of the verbs on an RDMA port: its queues, its regions and its data path."""

from __future__ import annotations

import threading
from contextlib import AbstractContextManager, suppress

import numpy as np
from numpy.typing import NDArray

from kvlane.base.system.anonymous_pages import anonymous_memory
from kvlane.errors import VerbsError
from kvlane.limits import MAX_BLOCK_BYTES, SOFT_ROCE_COMPLETIONS
from kvlane.transport.hardware import forking
from kvlane.transport.hardware.binding import Binding
from kvlane.transport.hardware.compiled_verbs import CompiledVerbs
from kvlane.transport.hardware.completion_queue import HardwareCq
from kvlane.transport.hardware.core import DeviceCore
from kvlane.transport.hardware.options import HardwareOptions
from kvlane.transport.hardware.port import HardwarePort, OpenPort
from kvlane.transport.hardware.queue_pair import HardwareQp
from kvlane.transport.hardware.regions import HardwareRegion as HardwareRegion
from kvlane.transport.hardware.regions import SharedRegion
from kvlane.transport.hardware.regions import require_registrable as require_registrable
from kvlane.transport.hardware.selection import port_now, toward
from kvlane.transport.hardware.sysfs import port_folder, read_counters
from kvlane.transport.verbs.enums import AccessFlags
from kvlane.transport.verbs.health import PortHealth
from kvlane.transport.verbs.protocols import QpOptions
from kvlane.transport.verbs.structs import IbvContext


class HardwareDevice:
    """One thread's share of a port. Nothing slow holds the lock of its data path."""

    def __init__(
        self,
        binding: Binding,
        options: HardwareOptions,
        *,
        may_be_down: bool = False,
        port: HardwarePort | None = None,
    ) -> None:
        """Open a port of its own, unless it gets one to share."""
        if port is None:
            port = HardwarePort(binding, options, recovers=False)
            port.open(may_be_down=may_be_down)
        self.port = port
        self._core = DeviceCore(binding)
        self._creating = threading.RLock()
        self._opened: OpenPort | None = None
        self.max_message_bytes = MAX_BLOCK_BYTES
        self._verbs = CompiledVerbs(IbvContext(), binding.function, self.max_message_bytes)
        self._verbs.recovers = port.recovers
        self._verbs.use_regions(port.regions.records)
        self._is_open = True
        self.calls = self._verbs.calls
        self.moves_alone = True
        port.add_user(self)
        forking.protect_objects(self)

    @property
    def name(self) -> str:
        """The port with its address, for messages."""
        opened = self._opened
        return str(opened.chosen) if opened else f"{self.port_name}, not open"

    @property
    def port_name(self) -> str:
        """The device and the number of the port."""
        return self.port.name

    @property
    def options(self) -> HardwareOptions:
        """The options that name just this port."""
        return self.port.options

    @property
    def failure(self) -> str:
        """The fault that has stopped the data path, or an empty text."""
        return self._verbs.failure

    @property
    def max_completions(self) -> int:
        """The most entries of a completion queue; soft-RoCE's while the card is unknown."""
        opened = self._opened
        return int(opened.limits.max_cqe) if opened else SOFT_ROCE_COMPLETIONS

    def sibling(self) -> HardwareDevice:
        """Open a device for another thread, which shares this one's port and registrations."""
        return HardwareDevice(self._core.binding, self.options, port=self.port)

    def resume(self, opened: OpenPort) -> None:
        """Create the completion queues on a port that has opened."""
        with self._creating, self._verbs.lock:
            self.max_message_bytes = opened.chosen.max_message_bytes
            self._verbs.bind(opened.context, self.max_message_bytes)
            for cq in self._core.of_kind(HardwareCq):
                _require_within(opened, "entries of a completion queue", cq.depth, "max_cqe")
                cq.resume(opened.chosen.context)
            self._opened = opened

    def suspend(self) -> None:
        """Destroy the queue pairs and the device's completion queues, before the port closes."""
        with self._creating, self._verbs.lock:
            self._opened = None
            self._verbs.suspend()
            for qp in self._core.of_kind(HardwareQp):
                with suppress(VerbsError):
                    qp.close()
            for cq in self._core.of_kind(HardwareCq):
                with suppress(VerbsError):
                    cq.suspend()

    def alloc(self, nbytes: int) -> NDArray[np.uint8]:
        """Private zeroed memory, in huge pages if it is large enough."""
        return anonymous_memory(nbytes)

    def register(self, buffer: NDArray[np.uint8], access: AccessFlags) -> SharedRegion:
        """Register a contiguous array, pinned."""
        self._require_open()
        require_registrable(buffer, access)
        region = self.port.register(self._core, buffer, access)
        with self._core.lock:
            self._core.remember(region)
            if not self._is_open:  # it was closed meanwhile
                region.close()
            self._require_open()
        return region

    def create_cq(self, depth: int) -> HardwareCq:
        """A completion queue."""
        with self._creating:
            self._require_open()
            if (opened := self._opened) is not None:
                _require_within(opened, "entries of a completion queue", depth, "max_cqe")
            cq = HardwareCq(self._core, self._verbs, opened and opened.chosen.context, depth)
            with self._core.lock:
                self._core.remember(cq)
            return cq

    def create_qp(self, cq: HardwareCq, options: QpOptions) -> HardwareQp:
        """A queue pair in INIT."""
        if options.protected:
            raise VerbsError(
                "libibverbs cannot set up PSP; encrypt in the NIC (IPsec or MACsec) and set "
                "data_path to plain"
            )
        with self._creating:
            self._require_open()
            if not self._core.has(cq):
                raise VerbsError("the completion queue is closed, or belongs to another device")
            if (opened := self._opened) is None or self.failure:
                raise VerbsError(self.failure or self.port.why_waiting())
            _require_within(opened, "max_send_wr", options.max_send_wr, "max_qp_wr")
            _require_within(opened, "max_recv_wr", options.max_recv_wr, "max_qp_wr")
            # The peer relies on this value, so silently lowering it would break the connection.
            for limit in ("max_qp_rd_atom", "max_qp_init_rd_atom"):
                _require_within(opened, "max_rd_atomic", options.max_rd_atomic, limit)
            binding = self._core.binding
            port = toward(binding, port_now(binding, opened.chosen), options.peer_gid)
            qp = HardwareQp(self._core, self._verbs, port, opened.pd, cq, options)
            with self._core.lock:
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
        """Take the port's asynchronous events, and query it."""
        return self.port.health() if self._is_open else PortHealth()

    def counters(self) -> dict[str, int]:
        """Return the port's counters from sysfs, if there are any."""
        options = self.options
        return read_counters(port_folder(options.device, options.port))

    def close(self) -> None:
        """Close the queues and regions, and the port unless another device shares it."""
        with self._creating:
            if not self._is_open:
                return
            self._is_open = False
        try:
            with self._verbs.lock, self._core.lock:
                self._verbs.close()
                self._core.close_all()
        finally:
            self.port.remove_user(self)

    def leave_to_parent(self) -> None:
        """In a forked child: count as closed, and destroy nothing."""
        self._is_open = False
        self._creating = threading.RLock()
        self._core.leave_to_parent()
        self._verbs.leave_to_parent()

    def _require_open(self) -> None:
        if not self._is_open:
            raise VerbsError("the device is closed")


def _require_within(opened: OpenPort, what: str, value: int, limit: str) -> None:
    """Check a limit here, because the device's EINVAL or ENOMEM would be ambiguous."""
    most = int(getattr(opened.limits, limit))
    if value > most:
        raise VerbsError(f"{what}: {opened.chosen.name} has at most {most} ({limit}), not {value}")
