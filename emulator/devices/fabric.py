"""The emulated devices of this process, which ``get_device_list`` lists and ``Context`` opens.

A ``Port`` is a NIC with a thread that drives it, because programs expect a device to work while
they wait. The first context opens the port. It stays open until the fabric is removed, so that its
GID never changes. A forked child starts without open ports and opens its own.
"""

from __future__ import annotations

import atexit
import errno
import os
import random
import secrets
import threading
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import replace
from ipaddress import ip_address
from typing import Any, Protocol

from emulator.devices.config import ADDRESSING, UNLIMITED, FabricConfig
from emulator.devices.event_queue import EventQueue
from emulator.devices.forked_findings import ForkedWatch
from emulator.devices.local_program import LocalProgram
from emulator.engines.nic_engines import NicEngines
from emulator.findings.watch import DeviceWatch
from emulator.injection.injector import Injector
from emulator.injection.plan import parse_plan
from emulator.link.faults import FaultPlan
from emulator.nic import infiniband
from emulator.nic.assembly import NicParts, assemble_nic
from emulator.nic.gid_table import GidRow, GidTable
from emulator.nic.links import RAW, LinkPlace, open_link
from emulator.nic.networks import NetworkMember, NoNeighbourError
from emulator.nic.softnic import SoftNic
from emulator.roce.attributes import AddressHandle
from emulator.roce.engine import DEFAULT_PKEY, AsyncEvent, EngineLimits, RoceEngine
from emulator.sanitizer.nic_sanitizer import THIS_PROCESS, MemoryCalls, NicSanitizer
from emulator.sanitizer.state import Order
from emulator.wire.frames import Link
from emulator.wire.gid import gid_ip
from emulator.wire.ip_cm import IpAddress
from kvlane.base.system.descriptors import memfd_create
from kvlane.errors import ConfigError, VerbsError
from kvlane.limits import ROCE_V2_UDP_PORT
from kvlane.transport.verbs.enums import EventType, Mtu

PORT_NUM = 1
"""A device has one port."""
_IDLE_MS = 1000.0
"""The longest sleep of a port's thread; frames, timers and closing wake it earlier."""
_GUID_PREFIX = 0x02006B76_6C000000
"""Locally administered EUI-64; the lowest byte is the index of the device plus one."""
_TRIES_FOR_A_LID = 64

_QP_EVENTS = (
    EventType.QP_FATAL,
    EventType.QP_REQ_ERR,
    EventType.QP_ACCESS_ERR,
    EventType.COMM_EST,
    EventType.SQ_DRAINED,
    EventType.PATH_MIG,
    EventType.PATH_MIG_ERR,
    EventType.QP_LAST_WQE_REACHED,
)
_SRQ_EVENTS = (EventType.SRQ_ERR, EventType.SRQ_LIMIT_REACHED)


class Closable(Protocol):
    """An object that ``finalize`` can close."""

    def close(self) -> None:
        """Release the object's resources."""


class RdmaDevice:
    """An emulated device; ``open`` returns its port."""

    def __init__(self, index: int, config: FabricConfig, watch: DeviceWatch) -> None:
        self.index = index
        self.watch = watch
        self.config = config
        self.name = f"{config.name_prefix}{index}"
        self.plan = config.plan_of(self.name, config.faults)
        self.network = config.network_names()[index]
        self.pkeys: tuple[int, ...] = infiniband.PKEYS if config.is_infiniband else (DEFAULT_PKEY,)
        self.guid = _GUID_PREFIX + index + 1
        """The GUID as a big-endian integer."""
        self._port: Port | None = None

    @property
    def is_present(self) -> bool:
        """False while a fault has removed the device."""
        port = self._port
        return port is None or port.faults.is_present

    def open(self) -> Port:
        """Return the port, opening it on first use. All contexts of the process share it."""
        with _lock:
            if self._port is None:
                self._port = Port(self)
                _ports.append(self._port)
                self._port.start_faults()
            return self._port

    def inject(self, faults: str) -> None:
        """Replace the pending device faults, such as by ``port_down`` or ``fail=EIO@reg_mr:2``."""
        plan = parse_plan(faults, self.name, [self.name])
        if plan.packets != FaultPlan():
            raise ConfigError("faults: those of packets cannot change here; pass them to devices()")
        self.open().faults.use(plan.faults)

    def addresses(self) -> tuple[IpAddress, ...]:
        """Return the IP addresses. On the raw link, this opens the device to read them."""
        if self.config.link == RAW:
            return tuple(gid_ip(gid) for gid in self.open().gids)
        return (ip_address(self.config.endpoint(self.index)[0]),)

    def has_address(self, ip: IpAddress) -> bool:
        """Whether an ID of connection management can bind ``ip`` on this device."""
        return ip in self.addresses()

    def close(self) -> None:
        """Close the port; contexts that are still open do nothing any more."""
        with _lock:
            port, self._port = self._port, None
            if port is not None:
                _ports.remove(port)
        if port is not None:
            port.close()

    def after_fork_in_child(self) -> None:
        """Forget the parent's port, so that ``open`` creates a new one."""
        self._port = None


class Port:
    """The port of a device in this process: NIC, thread, GIDs and registries of events."""

    limits = EngineLimits()

    def __init__(self, device: RdmaDevice) -> None:
        self.device = device
        self.config = device.config
        seed = self.config.seed + device.index if self.config.seed else secrets.randbits(64)
        self.nic, self.mtu = _open_nic(device, self.limits, seed)
        self.faults = Injector(self, device.name, random.Random(f"device faults {seed}"))
        self.gids: list[bytes] = list(self.nic.link.gids)
        """The GIDs that packets carry: 16 bytes each."""
        self.gid_table = GidTable([GidRow(gid, wire_index=n) for n, gid in enumerate(self.gids)])
        self.lid = 0
        """0 on Ethernet."""
        if self.config.is_infiniband:
            self.lid = infiniband.lid_of(self.gids[0])
            row = GidRow(infiniband.port_gid(self.lid), interface="", is_roce_v2=False)
            self.gid_table = GidTable([row], infiniband.GID_ROWS)
        self.pkeys = device.pkeys
        with self.nic.engine() as engine:
            engine.qps.pkeys = self.pkeys
            device.watch.add(device.name, engine, self.faults)
            has_engines = self.config.profile.has_engines
            self.engines = NicEngines(engine, self.config.key_import) if has_engines else None
        self.sanitizer: NicSanitizer | None = None
        self.channels: dict[int, EventQueue[int]] = {}
        """CQ index -> event queue of the CQ's completion channel."""
        self.qp_events: dict[int, EventQueue[AsyncEvent]] = {}
        """QP number -> asynchronous event queue of the QP's context."""
        self.cq_events: dict[int, EventQueue[AsyncEvent]] = {}
        """CQ index -> asynchronous event queue of the CQ's context."""
        self.srq_events: dict[int, EventQueue[AsyncEvent]] = {}
        """SRQ index -> asynchronous event queue of the SRQ's context."""
        self.shared: dict[tuple[str, int], Any] = {}
        """Objects that other contexts may import, by kind (``pd``, ``mr``, ``dm``) and handle."""
        self.cmd_fd = memfd_create(device.name)
        """The emulated command descriptor; any duplicate of it identifies this port."""
        self.at_close: list[Callable[[], None]] = []
        """Callbacks that stop other threads on this port after it has closed."""
        self._member: NetworkMember | None = None
        if self.lid or device.network:
            self._member = NetworkMember(self.config.link_layer, device.network, self.gids[0])
            self.at_close.append(self._member.close)
        self._next_handle = 1
        self._stopping = False
        self.nic.on_cq_ready = self._on_cq_ready
        self.nic.on_event = self.tell
        self._thread = threading.Thread(target=self._drive, name=f"rdma {device.name}", daemon=True)
        self._start()

    def _start(self) -> None:
        watch = self.device.watch
        with self.nic.engine() as engine:
            self.sanitizer = watch.sanitize(engine, MemoryCalls()) if self.config.sanitize else None
            self.program = LocalProgram(self.nic, engine, watch, self.sanitizer)
            """This process as the user of the port."""
        self._thread.start()

    @property
    def is_open(self) -> bool:
        """False once closed, and in a child that was forked with it."""
        return not self.nic.closed

    def engine(self) -> AbstractContextManager[RoceEngine]:
        """Lock and yield the transport engine."""
        return self.nic.engine()

    @contextmanager
    def settled_engine(self, owner: int = THIS_PROCESS) -> Iterator[RoceEngine]:
        """Do as ``engine`` before a queue or a region changes: no payload of its owner is late."""
        with self.engine() as engine:
            if self.sanitizer is not None:
                self.sanitizer.obey(Order.LAND_RANGE, owner)
            yield engine

    def start_faults(self) -> None:
        """Begin the device faults of the configuration."""
        self.faults.use(self.device.plan.faults)

    def set_state(self, *, is_up: bool) -> None:
        """Take the port up or down. Only ``faults`` calls this, and tells the contexts."""
        self.nic.set_carrier(is_up=is_up and self.faults.is_present)

    def set_presence(self) -> None:
        """Follow the removal or the return of the device. A removed one loses all packets."""
        self.set_state(is_up=self.faults.is_port_up)

    def has_lost_packets(self) -> bool:
        """Whether the plan has dropped a packet. This needs no lock."""
        counters = self.nic.link.counters()
        return any(counters.get(f"link_dropped_{way}") for way in ("sending", "receiving"))

    def move_gids(self) -> None:
        """Give all GIDs new indices. That of an InfiniBand port never moves."""
        if not self.lid:
            self.gid_table.move()

    def require_neighbour(self, wire_gid: bytes) -> None:
        """Raise ``NoNeighbourError`` if this Ethernet port's network lacks a GID."""
        if self._member is not None and not self._member.reaches(wire_gid):
            raise NoNeighbourError(
                errno.ETIMEDOUT,
                f"the peer is not on the network {self.device.network} of {self.device.name}; "
                "use a device on the peer's network",
            )

    def route_by_lid(self, path: AddressHandle) -> AddressHandle:
        """Return an InfiniBand path with the GID that packets carry, or raise ``VerbsError``.

        A path that leads to no port gets a GID without a socket, so that its packets are lost.
        """
        assert self._member is not None
        if path.port_num != PORT_NUM:
            raise VerbsError(f"there is no port {path.port_num}; use port {PORT_NUM}")
        if path.has_grh and path.sgid_index:
            raise VerbsError(f"port {PORT_NUM} has no GID {path.sgid_index}; use GID 0")
        if path.sl > infiniband.MAX_SL:
            raise VerbsError(f"sl is {path.sl}; use 0 to {infiniband.MAX_SL}")
        gid = infiniband.port_gid(path.dlid)
        if 0 < path.dlid <= infiniband.MAX_LID and (not path.has_grh or path.dgid == gid):
            wire_gid = infiniband.wire_gid_of(path.dlid, self.gids[0])
            gid = wire_gid if self._member.reaches(wire_gid) else gid
        return replace(path, dgid=gid, sgid_index=0)

    def new_handle(self) -> int:
        """A number that no other object of this port has."""
        self._next_handle += 1
        return self._next_handle

    def new_pd(self) -> int:
        """Return the number of a new protection domain, which is also its handle."""
        return self.new_handle()

    def udp_port_of(self, gid: bytes) -> int:
        """Return the UDP port for frames to ``gid``: 4791, or the link's port for a local GID."""
        link = self.nic.link
        return link.udp_port if gid in link.gids else ROCE_V2_UDP_PORT

    def _drive(self) -> None:
        nic = self.nic
        while not self._stopping:
            _close_collected()
            self.program.look_in_time()
            if not nic.progress():
                nic.wait(_IDLE_MS, -1)

    def _on_cq_ready(self, cq: int) -> None:
        channel = self.channels.get(cq)
        if channel is not None:
            channel.put(cq)

    def tell(self, event: AsyncEvent) -> None:
        """Pass the event of a queue to its context."""
        listener = self._listeners(event).get(event.subject)
        if listener is not None:
            listener.put(event)

    def _listeners(self, event: AsyncEvent) -> dict[int, EventQueue[AsyncEvent]]:
        if event.event in _QP_EVENTS:
            return self.qp_events
        return self.srq_events if event.event in _SRQ_EVENTS else self.cq_events

    def forget(self, listeners: dict[int, EventQueue[AsyncEvent]], subject: int) -> None:
        """Unregister a closed QP, CQ or SRQ, and discard its pending asynchronous events."""
        queue = listeners.pop(subject, None)
        if queue is not None:
            queue.discard(
                lambda event: event.subject == subject and self._listeners(event) is listeners
            )

    def forget_cq(self, index: int) -> None:
        """Unregister a closed CQ, and discard its asynchronous and completion events."""
        self.forget(self.cq_events, index)
        channel = self.channels.pop(index, None)
        if channel is not None:
            channel.discard(lambda ready: ready == index)

    def close(self) -> None:
        """Stop the thread and close the NIC."""
        self.faults.close()
        self._stopping = True
        self.nic.close()
        self._thread.join()
        for end in self.at_close:
            end()
        os.close(self.cmd_fd)


class Fabric:
    """The devices of one configuration."""

    def __init__(self, config: FabricConfig) -> None:
        self.watch = ForkedWatch(config.ignore)
        self.devices = [RdmaDevice(index, config, self.watch) for index in range(config.devices)]

    def close(self) -> None:
        """Close all ports."""
        for device in self.devices:
            device.close()
        self.watch.findings.close()


_lock = threading.RLock()
_fabric: Fabric | None = None
_ports: list[Port] = []
"""The open ports of all fabrics in this process."""
_left_to_parent: list[Port] = []
"""Ports inherited through fork. The child keeps them so that they are never finalised."""
_collected: deque[Closable] = deque()
"""Garbage-collected objects, which cannot be closed while their thread holds a NIC's lock."""


def install(config: FabricConfig) -> Fabric | None:
    """Install new devices for the process; return the previous fabric, which stays open."""
    global _fabric
    if config.memlock_bytes != UNLIMITED:
        raise ConfigError("memlock_bytes: the pyverbs drop-in has no such limit; use kvlane run")
    with _lock:
        before, _fabric = _fabric, Fabric(config)
        return before


def restore(before: Fabric | None) -> None:
    """Close the devices of the process and go back to ``before``."""
    global _fabric
    with _lock:
        gone, _fabric = _fabric, before
    if gone is not None:
        gone.close()


def current() -> Fabric:
    """The fabric of the process; one with default options when nothing was installed."""
    with _lock:
        if _fabric is None:
            install(FabricConfig())
        assert _fabric is not None
        return _fabric


def devices() -> list[RdmaDevice]:
    """The devices of the process."""
    return current().devices


def open_ports() -> list[Port]:
    """The open ports of all fabrics in this process."""
    return list(_ports)


def missed_faults(devices: Sequence[RdmaDevice], ports: Sequence[Port]) -> list[str]:
    """Return the devices' planned faults that have happened on none of their open ports."""
    planned = (fault.text for device in devices for fault in device.plan.faults)
    happened = {text for port in ports for text in port.faults.happened}
    return [text for text in dict.fromkeys(planned) if text not in happened]


def port_of_cmd_fd(fd: int) -> Port | None:
    """Return the open port whose command descriptor ``fd`` duplicates."""
    with suppress(OSError):
        for port in _ports:
            if os.path.samestat(os.fstat(fd), os.fstat(port.cmd_fd)):
                return port
    return None


def finalize(dead: Closable) -> None:
    """Close a garbage-collected object: now, or later if this thread holds a NIC's lock."""
    _collected.append(dead)
    if not any(port.nic.is_held_here() for port in _ports):
        _close_collected()


def _close_collected() -> None:
    """Close the collected objects. The calling thread must hold no NIC's lock."""
    while _collected:
        # No caller could handle an error, and another thread may have emptied the queue.
        with suppress(Exception):
            _collected.popleft().close()


def _open_link(place: LinkPlace, config: FabricConfig) -> tuple[Link, Mtu]:
    """Open a link. Linux may choose a UDP port that is too low for a LID."""
    for _ in range(_TRIES_FOR_A_LID):
        link, mtu, _where = open_link(place, ADDRESSING[config.addressing]())
        if not config.is_infiniband or infiniband.lid_of(link.gids[0]):
            return link, mtu
        link.close()
    raise ConfigError(f"listen: no free port gives a LID; write one above {infiniband.LID_OFFSET}")


def _open_nic(device: RdmaDevice, limits: EngineLimits, seed: int) -> tuple[SoftNic, Mtu]:
    """The NIC of a device, and the MTU of its port."""
    config, index = device.config, device.index
    in_child = bool(_left_to_parent)
    place = LinkPlace(
        config.link,
        config.interface,
        config.endpoint(index, in_child=in_child),
        config.mtu_bytes,
        config.batching,
        config.switch,
    )
    link, mtu = _open_link(place, config)
    parts = NicParts(
        faults=device.plan.packets,
        pcap=config.record_path(config.pcap, device.name, in_child=in_child),
        trace=config.record_path(config.trace, device.name, in_child=in_child),
        congestion_bps=config.congestion_bps,
        dcqcn=config.dcqcn,
        mtu=mtu,
        limits=limits,
    )
    return assemble_nic(link, parts, seed), mtu


def _before_fork() -> None:
    _lock.acquire()
    for port in _ports:
        port.nic.before_fork()


def _after_fork_in_parent() -> None:
    for port in _ports:
        port.nic.after_fork_in_parent()
    _lock.release()


def _after_fork_in_child() -> None:
    global _lock
    _lock = threading.RLock()
    _collected.clear()
    for port in _ports:
        port.nic.after_fork_in_child()
        port.device.after_fork_in_child()
    _left_to_parent.extend(_ports)
    _ports.clear()


os.register_at_fork(
    before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child
)
atexit.register(restore, None)
