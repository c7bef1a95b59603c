"""Devices, contexts (open devices) and device memory."""

from __future__ import annotations

import ctypes
import errno
import socket
import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from emulator.devices import fabric
from emulator.devices.event_queue import EventQueue
from emulator.devices.port import PORT_NUM, Port
from emulator.injection.injector import NO_QP
from emulator.injection.plan import Verb
from emulator.pyverbs import _c_interface
from emulator.pyverbs import libibverbs_enums as e
from emulator.pyverbs._c_interface import c_function as c_function
from emulator.pyverbs._device_attributes import *  # noqa: F403 -- pyverbs has these here
from emulator.pyverbs._device_attributes import (
    MAX_DM_BYTES,
    NUM_COMP_VECTORS,
    DeviceAttr,
    DeviceAttrEx,
    GIDEntry,
    PortAttr,
    QueryDeviceExInput,
)
from emulator.pyverbs._device_names import *  # noqa: F403 -- pyverbs has these here
from emulator.pyverbs._device_names import (
    guid_to_hex,
    translate_event_type,
    translate_node_type,
    translate_transport_type,
)
from emulator.pyverbs._strict import Removal
from emulator.pyverbs._structure import read_only, text_lines, u32, u64
from emulator.pyverbs.addr import GID
from emulator.pyverbs.base import (
    Dependents,
    Parent,
    PyverbsObject,
    next_event,
    not_supported,
    verbs_errors,
)
from emulator.pyverbs.mem_alloc import Buffer
from emulator.pyverbs.pyverbs_error import PyverbsRDMAError, PyverbsUserError
from emulator.roce import engine

_NO_GID = bytes(16)
_WORD_BYTES = 4
_MAX_LOG_ALIGN = 12
_SHARED_KIND = "dm"


@dataclass(eq=False, repr=False)
class Device(PyverbsObject):
    """An entry of the device list."""

    name: bytes
    guid: int
    node_type: int
    transport_type: int
    index: int

    def __str__(self) -> str:
        return (
            f"Device {self.name.decode()}, node type {translate_node_type(self.node_type)}, "
            f"transport type {translate_transport_type(self.transport_type)}, "
            f"guid {guid_to_hex(self.guid)}, index {self.index}"
        )


def get_device_list() -> list[Device]:
    """The emulated devices."""
    return [
        Device(
            device.name.encode(),
            device.guid,
            e.ibv_node_type.IBV_NODE_CA,
            e.ibv_transport_type.IBV_TRANSPORT_IB,
            device.index,
        )
        for device in fabric.devices()
        if device.is_present
    ]


def rdma_get_devices() -> list[Device]:
    """The devices that connection management can use: all."""
    return get_device_list()


@dataclass(eq=False, repr=False)
class AsyncEvent(PyverbsObject):
    """An asynchronous event."""

    event_type: int = 0

    def ack(self) -> None:
        """Acknowledge the event, which has no effect on an emulated device."""

    def __str__(self) -> str:
        return text_lines(("Event Type", translate_event_type(self.event_type)), width=24)


class Context(Parent):
    """An open device. ``async_events`` queues the asynchronous events of its objects."""

    port: Port
    limits: DeviceAttr
    _open: bool = False
    cmd_fd: int = read_only("port.cmd_fd", "A descriptor for sharing the device with a context.")
    c_address = property(_c_interface.c_address)

    def __init__(
        self, *, name: str | None = None, attr: Any = None, cmid: Any = None, cmd_fd: Any = None
    ) -> None:
        """Open a device by name, or share one that a CM ID or another context has opened."""
        if cmid is not None:
            port = cmid.port
            cmid.ctx = self
        elif cmd_fd is not None:
            port = _imported_port(cmd_fd)
        elif name is None:
            raise PyverbsUserError("Device name must be provided")
        else:
            if attr is not None:
                not_supported("Opening a device by a provider's attributes")
            with verbs_errors(f"Failed to open device {name}"):
                port = _device_named(name).open()
                port.faults.admit(Verb.OPEN_DEVICE)
        self.port = port
        self.name = port.device.name
        self.limits = DeviceAttr.of(port.device)
        self.async_events: EventQueue[engine.AsyncEvent] = EventQueue()
        self._dependents = Dependents(
            *("qp", "rwq_ind_table", "wq", "comp_channel", "cq", "dm"),
            *("parent_domain", "pd", "xrcd", "crypto_login"),
        )
        self._open = True
        self.removal = Removal(port, self.async_events)
        is_strict = port.config.profile.is_strict
        port.faults.add_context(self.async_events, self.removal.strike if is_strict else None)

    def admit(self, verb: Verb, failed: str, qp: int = NO_QP, ahead: int = 0) -> None:
        """Show a call to the plan of faults, which may fail it with the message ``failed``."""
        with verbs_errors(failed):
            self.port.faults.admit(verb, self.async_events, qp, ahead)

    def close(self) -> None:
        """Close all objects of this context; the device stays open for other contexts."""
        if self._open:
            self._dependents.close()
            self._open = False
            self.port.faults.remove_context(self.async_events)
            self.async_events.close()

    @property
    def num_comp_vectors(self) -> int:
        """The number of completion vectors."""
        return NUM_COMP_VECTORS

    def query_device(self) -> DeviceAttr:
        """Return the device's limits and capabilities."""
        self._require_open("Failed to query device")
        return self.limits

    def query_device_ex(
        self,
        ex_input: QueryDeviceExInput | None = None,  # noqa: ARG002 (holds no choice yet)
    ) -> DeviceAttrEx:
        """Return the device's extended attributes."""
        return DeviceAttrEx(orig_attr=self.query_device())

    def query_port(self, port_num: int) -> PortAttr:
        """State and properties of a port."""
        self._require_port(f"Failed to query port {port_num}", port_num)
        return PortAttr.of(self.port)

    def query_pkey(self, port_num: int, index: int) -> int:
        """A partition key, in network byte order."""
        failed = f"Failed to query pkey {index} of port {port_num}"
        self._require_port(failed, port_num)
        if not 0 <= index < len(self.port.pkeys):
            raise PyverbsRDMAError(failed)
        return socket.htons(self.port.pkeys[index])

    def get_pkey_index(self, port_num: int, pkey: int) -> int:
        """Return the index of a partition key, which is in network byte order."""
        failed = f"Failed to get pkey index of pkey = {pkey} of port {port_num}"
        self._require_port(failed, port_num)
        pkeys = [socket.htons(each) for each in self.port.pkeys]
        if pkey not in pkeys:
            raise PyverbsRDMAError(failed)
        return pkeys.index(pkey)

    def query_gid(self, port_num: int, index: int) -> GID:
        """Return a GID; an unused entry is all zeros."""
        failed = f"Failed to query gid {index} of port {port_num}"
        self._require_port(failed, port_num)
        if not 0 <= index < self.port.gid_table.length:
            raise PyverbsRDMAError(failed)
        return GID.from_bytes(self._gid_at(index))

    def query_gid_type(self, port_num: int, index: int) -> e.ibv_gid_type_sysfs:
        """Return a GID's type as sysfs would report it."""
        failed = f"Failed to query gid type of port {port_num} and gid index {index}"
        self._require_port(failed, port_num)
        if not 0 <= index < self.port.gid_table.length:
            raise PyverbsRDMAError(failed, errno.EINVAL)
        if (row := self.port.gid_table.rows.get(index)) and row.is_roce_v2:
            return e.ibv_gid_type_sysfs.IBV_GID_TYPE_SYSFS_ROCE_V2
        return e.ibv_gid_type_sysfs.IBV_GID_TYPE_SYSFS_IB_ROCE_V1

    def query_gid_table(self, max_entries: int, flags: int = 0) -> list[GIDEntry]:
        """Return all GIDs; fail with ``-EINVAL`` if there are more than ``max_entries``."""
        failed = "Failed to query gid tables of the device"
        self._require_open(failed)
        if flags or max_entries < len(self.port.gid_table.rows):
            raise PyverbsRDMAError(failed, -errno.EINVAL)
        return [self._gid_entry(index) for index in self.port.gid_table.rows]

    def query_gid_ex(self, port_num: int, gid_index: int, flags: int = 0) -> GIDEntry:
        """Return a GID's entry; fail with ``ENODATA`` if the entry is unused."""
        failed = f"Failed to query gid table of port {port_num} in index {gid_index}"
        self._require_port(failed, port_num)
        if flags or not 0 <= gid_index < self.port.gid_table.length:
            raise PyverbsRDMAError(failed, errno.EINVAL)
        if gid_index not in self.port.gid_table.rows:
            raise PyverbsRDMAError(failed, errno.ENODATA)
        return self._gid_entry(gid_index)

    def query_rt_values_ex(
        self, comp_mask: int = e.ibv_values_mask.IBV_VALUES_MASK_RAW_CLOCK
    ) -> tuple[int, int]:
        """Seconds and nanoseconds of the device's clock."""
        self._require_open("Failed to query real time values")
        if comp_mask != e.ibv_values_mask.IBV_VALUES_MASK_RAW_CLOCK:
            raise PyverbsRDMAError("Failed to query real time values with requested comp_mask")
        return divmod(time.monotonic_ns(), 1_000_000_000)

    def get_async_event(self) -> AsyncEvent:
        """Wait for the next asynchronous event of this context's objects."""
        failed = "Failed to get async event"
        if not self.removal.has_come:
            self._require_open(failed)
        event = next_event(self.async_events, failed)
        return AsyncEvent(event.event)

    def _gid_at(self, index: int) -> bytes:
        row = self.port.gid_table.rows.get(index)
        return _NO_GID if row is None else row.gid

    def _gid_entry(self, index: int) -> GIDEntry:
        types = e.ibv_gid_type
        gid_type = types.IBV_GID_TYPE_IB if self.port.lid else types.IBV_GID_TYPE_ROCE_V1
        if (row := self.port.gid_table.rows[index]).is_roce_v2:
            gid_type = types.IBV_GID_TYPE_ROCE_V2
        return GIDEntry.of(self._gid_at(index), index, PORT_NUM, gid_type, row.interface_index())

    def _require_port(self, failed: str, port_num: int) -> None:
        self._require_open(failed)
        if port_num != PORT_NUM:
            raise PyverbsRDMAError(failed, errno.EINVAL)

    def _require_open(self, failed: str) -> None:
        if not self._open:
            raise PyverbsRDMAError(f"{failed}: the context is closed", errno.EBADF)
        self.removal.refuse(failed)


class FdArr(PyverbsObject):
    """A list of descriptors."""

    def __init__(self, arr: Sequence[int] = (), count: int = 0) -> None:
        self.arr = [int(fd) for fd in arr[:count]]
        self.count = count

    def __str__(self) -> str:
        return text_lines(("Number of fd in arr", self.count), ("FDs in arr", self.arr), width=20)


def _device_named(name: str) -> fabric.RdmaDevice:
    for device in fabric.devices():
        if device.name == name:
            return device
    raise PyverbsRDMAError(f"Failed to find device {name}")


def _imported_port(cmd_fd: int) -> Port:
    port = fabric.port_of_cmd_fd(cmd_fd)
    if port is None:
        raise PyverbsRDMAError("Failed to import device", errno.EINVAL)
    return port


@dataclass(eq=False, repr=False)
class AllocDmAttr(PyverbsObject):
    """Attributes of device memory; alignment as a power of two."""

    length: int = u64()
    log_align_req: int = u32(0)
    comp_mask: int = u32(0)


class DM(Parent):
    """Device memory. Programs access it only through the device, in whole words."""

    _kind: ClassVar[str] = "dm"
    _buffer: Buffer | None = None

    def __init__(
        self, context: Context, dm_attr: AllocDmAttr | None = None, *, handle: int | None = None
    ) -> None:
        """Allocate memory, or import another context's by ``handle``."""
        self._is_imported = handle is not None
        self._port = context.port
        self._dependents = Dependents("mr")
        if handle is not None:
            shared = self._port.shared.get((_SHARED_KIND, handle))
            if shared is None:
                raise PyverbsRDMAError("Failed to import DM", errno.ENOENT)
            self.handle, (self.length, self._buffer) = handle, shared
        elif dm_attr is not None:
            self._allocate(dm_attr)
        else:
            raise PyverbsUserError("cannot create a DM; pass dm_attr or handle")
        context.add_ref(self)

    def _allocate(self, attr: AllocDmAttr) -> None:
        failed = (
            f"Failed to allocate device memory of size {attr.length}. "
            f"Max available size {MAX_DM_BYTES}."
        )
        if attr.comp_mask or attr.log_align_req > _MAX_LOG_ALIGN or not attr.length:
            raise PyverbsRDMAError(failed, errno.EINVAL)
        port = self._port
        used = sum(value[0] for (kind, _), value in port.shared.items() if kind == _SHARED_KIND)
        if used + attr.length > MAX_DM_BYTES:
            raise PyverbsRDMAError(failed, errno.ENOMEM)
        self._buffer = Buffer(attr.length)
        self.length = attr.length
        self.handle = port.new_handle()
        port.shared[_SHARED_KIND, self.handle] = (self.length, self._buffer)

    def unimport(self) -> None:
        """Release imported memory; its owner keeps it."""
        self.close()

    def close(self) -> None:
        """Close the regions in this memory, then free it."""
        if self._buffer is not None:
            self._dependents.close()
            self._buffer = None
            if not self._is_imported:
                self._port.shared.pop((_SHARED_KIND, self.handle), None)

    @property
    def buffer(self) -> Buffer:
        """The backing buffer; only the transport engine may use its address."""
        if self._buffer is None:
            raise PyverbsUserError("the device memory is closed")
        return self._buffer

    def copy_to_dm(self, dm_offset: int, data: bytes, length: int) -> None:
        """Write; offset and length must be multiples of 4 inside the memory."""
        address = self._checked(dm_offset, length, "Failed to copy to dm")
        if length > len(data):
            raise PyverbsUserError(f"length is {length}, but the data has {len(data)} bytes")
        ctypes.memmove(address, bytes(data), length)

    def copy_from_dm(self, dm_offset: int, length: int) -> bytes:
        """Read; offset and length must be multiples of 4 inside the memory."""
        return ctypes.string_at(self._checked(dm_offset, length, "Failed to copy from dm"), length)

    def _checked(self, offset: int, length: int, failed: str) -> int:
        is_inside = 0 <= offset <= offset + length <= self.length
        if not is_inside or offset % _WORD_BYTES or length % _WORD_BYTES:
            raise PyverbsRDMAError(failed, errno.EINVAL)
        return self.buffer.addr + offset
