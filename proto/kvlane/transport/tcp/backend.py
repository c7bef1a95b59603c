"""The TCP device, with its regions and completion queues. It has no thread and no port."""

from __future__ import annotations

import os
import secrets
import weakref
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from kvlane.base.settings.config import load_mapping
from kvlane.base.system.anonymous_pages import anonymous_memory
from kvlane.errors import ConfigError, VerbsError
from kvlane.limits import MAX_TCP_QUEUE_PAIRS, MAX_TCP_REGIONS
from kvlane.transport.tcp import _verb_kernels as kernels
from kvlane.transport.tcp.core import DeviceCore
from kvlane.transport.tcp.queue_pair import TcpQp
from kvlane.transport.tcp.records import COUNTERS, MAX_MESSAGE_BYTES
from kvlane.transport.tcp.window import Window
from kvlane.transport.verbs.enums import AccessFlags
from kvlane.transport.verbs.protocols import CompletionQueue, QpOptions, require_registrable
from kvlane.transport.verbs.records import RecordArray
from kvlane.transport.verbs.transports import traffic_class_setting

_KEY_GENERATIONS = (1 << 32) // MAX_TCP_REGIONS - 1


@dataclass(frozen=True, slots=True, kw_only=True)
class TcpOptions:
    """The options of a TCP device."""

    traffic_class: int = traffic_class_setting()


class TcpRegion:
    """Registered memory."""

    def __init__(self, device: TcpDevice, buffer: NDArray[np.uint8], key: int) -> None:
        self._device = device
        self.addr = int(buffer.ctypes.data)
        self.length = int(buffer.nbytes)
        self.lkey = key
        self.rkey = key

    def close(self) -> None:
        """Deregister. A transfer that is under way fails."""
        self._device.deregister(self.lkey)


class TcpCq:
    """A completion queue."""

    def __init__(self, core: DeviceCore) -> None:
        self._core = core
        with core.lock:
            row = core.free_row(core.cqs, "completion queues")
            self.handle = core.new_handle(row)
            core.cqs[row] = self.handle

    def poll(self, out: RecordArray) -> int:
        """Move completions into ``out``."""
        return self._core.run(kernels.POLL_CQ, self.handle, out.ctypes.data, len(out))

    def close(self) -> None:
        """Destroy."""
        with self._core.lock:
            self._core.cqs[self._core.cqs == self.handle] = 0


class TcpDevice:
    """A device with one protection domain; its callers drive it."""

    name = "TCP"
    max_message_bytes = MAX_MESSAGE_BYTES
    moves_alone = False
    protection = "tls"

    def __init__(self, options: TcpOptions, regions: NDArray[Any] | None = None) -> None:
        """``regions`` is for ``open_sibling``."""
        self._options = options
        self._core = DeviceCore(regions)
        self._siblings: list[TcpDevice] = []
        self.calls = self._core.calls
        self._buffers: dict[int, NDArray[np.uint8]] = {}
        self._qps: dict[bytes, TcpQp] = {}
        self.window: Window | None = None
        self._generation = secrets.randbelow(_KEY_GENERATIONS)
        _devices.add(self)

    def alloc(self, nbytes: int) -> NDArray[np.uint8]:
        """Page-aligned zeroed memory."""
        return anonymous_memory(nbytes)

    def register(self, buffer: NDArray[np.uint8], access: AccessFlags) -> TcpRegion:
        """Register a contiguous array."""
        require_registrable(buffer, access)
        if access & AccessFlags.REMOTE_WRITE and not access & AccessFlags.LOCAL_WRITE:
            raise VerbsError("remote write access needs local write as well")
        with self._hold_all():
            row = self._core.free_row(self._core.regions["key"], "regions")
            self._generation = self._generation % _KEY_GENERATIONS + 1
            region = TcpRegion(self, buffer, self._generation * MAX_TCP_REGIONS + row)
            self._buffers[region.lkey] = buffer
            self._core.regions[row] = (region.addr, region.length, region.lkey, access)
        return region

    def open_window(self, rows: int) -> Window:
        """Make the device's one window, with room for ``rows`` mappings."""
        with self._core.lock:
            assert self.window is None
            return self._add_window(self.register(np.empty(0, np.uint8), AccessFlags(0)).rkey, rows)

    def _add_window(self, key: int, rows: int) -> Window:
        self.window = window = Window(key, rows, self._qps, self._siblings)
        record = self._core.record
        record["mappings"], record["mapping_rows"] = window.mappings.ctypes.data, rows
        record["window_key"] = key
        return window

    def open_sibling(self) -> TcpDevice:
        """Open a device for another thread. It has this one's regions, and an empty window with the
        same key. Its thread never waits for this device."""
        with self._core.lock:
            if self._core.record["is_closed"]:
                raise VerbsError("the device is closed")
            sibling = TcpDevice(self._options, self._core.regions)
            if self.window is not None:
                sibling._add_window(self.window.rkey, len(self.window.mappings))
            self._siblings.append(sibling)
        return sibling

    def close_sibling(self, sibling: TcpDevice) -> None:
        """Close such a device, and keep its counts."""
        with self._core.lock:
            if sibling in self._siblings:
                sibling.close()
                self._siblings.remove(sibling)
                for name, count in sibling.counters().items():
                    self._core.record[name] += count

    @contextmanager
    def _hold_all(self) -> Iterator[None]:
        with self._core.lock, ExitStack() as held:
            for sibling in self._siblings:
                held.enter_context(sibling.hold())
            yield

    def deregister(self, key: int) -> None:
        """Revoke a key, and then release its memory."""
        with self._hold_all():
            if key in self._buffers:
                self._core.regions["key"][key % MAX_TCP_REGIONS] = 0
                del self._buffers[key]

    def create_cq(self, depth: int) -> TcpCq:  # noqa: ARG002 - it holds any number
        """A completion queue."""
        return TcpCq(self._core)

    def create_qp(self, cq: CompletionQueue, options: QpOptions) -> TcpQp:
        """A queue pair in INIT."""
        with self._core.lock:
            if self._core.cqs[cq.handle % MAX_TCP_QUEUE_PAIRS] != cq.handle:
                raise VerbsError("the completion queue is closed")
            return TcpQp(self._core, self._qps, cq.handle, options, self._options.traffic_class)

    def progress(self) -> bool:
        """Give each connection a turn; return whether any had work."""
        return bool(self._core.run(kernels.PROGRESS))

    def wait(self, timeout_ms: float, wake_fd: int = -1) -> None:
        """Sleep until there may be work."""
        self._core.wait(timeout_ms, wake_fd)

    def hold(self) -> AbstractContextManager[None]:
        """Return the lock that reserves the device for one thread."""
        return self._core.lock

    def take_fault(self) -> BaseException | None:
        """Return and clear the error of a failed function in ``calls``."""
        with self._core.lock:
            return self._core.take_fault()

    def counters(self) -> dict[str, int]:
        """Return the counters, with those of its siblings."""
        records = [each._core.record for each in (self, *self._siblings)]
        return {name: sum(int(record[name]) for record in records) for name in COUNTERS}

    def close(self) -> None:
        """Close all queues and regions, and wake sleeping threads."""
        with self._core.lock:
            for sibling in list(self._siblings):
                self.close_sibling(sibling)
            for qp in list(self._qps.values()):
                qp.close()
            self._buffers.clear()
            self._core.cqs[:] = 0
            self._core.close()

    def leave_to_parent(self) -> None:
        """Close a forked child's copy, which would keep the connections open."""
        self._core.forget_threads()
        self._siblings.clear()
        for qp in list(self._qps.values()):
            qp.leave_to_parent()
        self.close()


_devices: weakref.WeakSet[TcpDevice] = weakref.WeakSet()


def _after_fork_in_child() -> None:
    for device in list(_devices):
        device.leave_to_parent()


os.register_at_fork(after_in_child=_after_fork_in_child)

options_type = TcpOptions


def open_device(options: Mapping[str, object]) -> TcpDevice:
    """Open a device."""
    return TcpDevice(load_mapping(TcpOptions, options, where="device.options"))


def open_ports(options: Mapping[str, object], count: int) -> Sequence[TcpDevice]:
    """Open one device for each thread."""
    return [open_device(options) for _ in range(count)]


def open_listener(_options: Mapping[str, object], host: str, port: int) -> NoReturn:
    """Refuse, because TCP has no connection manager of RDMA."""
    raise ConfigError(f"rdma://{host}:{port} needs RDMA; use tcp://, or another device.verbs")
