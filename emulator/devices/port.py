"""A ``Port`` is a NIC with a thread, because programs expect a device to work while they wait."""

from __future__ import annotations

import errno
import logging
import os
import random
import secrets
import threading
import time
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from emulator.devices import granting
from emulator.devices.config import ADDRESSING, FabricConfig
from emulator.devices.device_addresses import Address, DeviceAddresses
from emulator.devices.event_queue import EventQueue
from emulator.devices.ipv4_gids import virtual_gid_of
from emulator.devices.local_program import LocalProgram
from emulator.engines.nic_engines import NicEngines
from emulator.findings.watch import DeviceWatch
from emulator.injection.injector import Injector
from emulator.nic import infiniband
from emulator.nic.assembly import NicParts, assemble_nic
from emulator.nic.gid_table import GidRow, GidTable
from emulator.nic.links import UDP, LinkPlace, open_link
from emulator.nic.networks import NetworkMember, NoNeighbourError
from emulator.nic.softnic import SoftNic
from emulator.roce.attributes import AddressHandle, QpAttributes, QpMask
from emulator.roce.engine import DEFAULT_PKEY, AsyncEvent, EngineLimits, RoceEngine
from emulator.sanitizer.nic_sanitizer import THIS_PROCESS, HeldSends, MemoryCalls, NicSanitizer
from emulator.sanitizer.state import Order
from emulator.wire.frames import Link
from emulator.wire.gid import gid_halves, gid_ip
from kvlane.base.system.descriptors import memfd_create
from kvlane.errors import ConfigError, VerbsError
from kvlane.limits import ROCE_V2_UDP_PORT
from kvlane.transport.verbs.enums import EventType, Mtu, QpState
from kvlane.transport.verbs.records import RecordArray

_log = logging.getLogger(__name__)
PORT_NUM = 1
"""A device has one port."""
_IDLE_MS = 1000.0
"""The longest sleep of a port's thread; frames, timers and closing wake it earlier."""
_GUID_PREFIX = 0x02006B76_6C000000
"""Locally administered EUI-64; the lowest byte is the index of the device plus one."""
_TRIES_FOR_A_LID = 64
_REMEMBERED_WARNINGS = 256
_STALL_S = 0.1
"""A disconnect waits so long for a peer that acknowledges nothing."""
_UNSENT_STALL_S = 1.0
"""The same wait while packets are still unsent. A port waits that long in vain only once, since a
program may have many queue pairs to a dead peer."""
_LOOK_EVERY_S = 0.0002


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


class DeviceIdentity:
    """The settings, names and watch of one device."""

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


class Port:
    """The port of a device in this process: NIC, thread, GIDs and registries of events."""

    limits = EngineLimits()

    def __init__(
        self,
        device: DeviceIdentity,
        machine: Sequence[Address] = (),
        *,
        in_child: bool = False,
        each_turn: Callable[[], None] = lambda: None,
    ) -> None:
        """``machine`` has the addresses of which the device takes its share.

        ``in_child`` leaves the UDP port and the files to a parent. The thread calls ``each_turn``.
        """
        self.device, self._each_turn = device, each_turn
        self.siblings: Sequence[Port] = [self]
        """The ports that share those addresses."""
        self.warn_once = lru_cache(_REMEMBERED_WARNINGS)(partial(_log.warning, "%s"))
        """Logs a text unless it was logged lately: a program may repeat it for each queue pair."""
        self.config = device.config
        self._seed = self.config.seed + device.index if self.config.seed else secrets.randbits(64)
        self.nic, self.mtu = _open_nic(device, self.limits, self._seed, in_child=in_child)
        self.faults = Injector(self, device.name, random.Random(f"device faults {self._seed}"))
        self.gids: list[bytes] = list(self.nic.link.gids)
        """The GIDs that packets carry: 16 bytes each."""
        self.addresses = DeviceAddresses.of(self.config, device.index, self.gids, machine)
        self.gid_table = GidTable(self.addresses.rows, self.config.profile.gid_rows)
        self.lid = 0
        """0 on Ethernet."""
        if self.config.is_infiniband:
            self.lid = infiniband.lid_of(self.gids[0])
            row = GidRow(infiniband.port_gid(self.lid), interface="", is_roce_v2=False)
            self.gid_table = GidTable([row], infiniband.GID_ROWS)
        self.pkeys = device.pkeys
        with self.nic.engine() as engine:
            engine.qps.pkeys, engine.qps.forgives = self.pkeys, not self.config.profile.is_strict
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
        self._stopping = self._has_lost_sends = False
        self.nic.on_cq_ready, self.nic.on_event = self._on_cq_ready, self.tell
        self._thread = threading.Thread(target=self._drive, name=f"rdma {device.name}", daemon=True)
        self._start()

    def _start(self) -> None:
        watch = self.device.watch
        with self.nic.engine() as engine:
            if self.config.sanitize:
                self._sanitize(engine, MemoryCalls())
            self.program = LocalProgram(
                self.nic, engine, watch, self.sanitizer, is_strict=self.config.profile.is_strict
            )
            """This process as the user of the port."""
        self._thread.start()

    def _sanitize(self, engine: RoceEngine, memory: MemoryCalls) -> NicSanitizer:
        def spoil(held: HeldSends) -> None:
            with self.nic.lock:
                if self.is_open:
                    with self.engine():
                        sanitizer.spoil_targets(held)

        sanitizer = self.device.watch.sanitize(engine, memory, self._seed, spoil, self._poster_of)
        self.sanitizer = sanitizer
        return sanitizer

    def _poster_of(self, _owner: int) -> tuple[int, int]:
        return os.getpid(), self.program.poster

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

    def _require_neighbour(self, wire_gid: bytes) -> None:
        """Raise ``NoNeighbourError`` if this Ethernet port's network lacks a GID."""
        if self._member is not None and not self._member.reaches(wire_gid):
            raise NoNeighbourError(
                errno.ETIMEDOUT,
                f"the peer is not on the network {self.device.network} of {self.device.name}; "
                "use a device on the peer's network",
            )

    def _route_by_lid(self, path: AddressHandle) -> AddressHandle:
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

    def _wire_gid(self, gid: bytes) -> bytes:
        """A GID of the machine names a device of this run, since other runs have it too."""
        for port in self.siblings:
            if gid in port.addresses.machine_gids:
                return port.gids[0]
        return virtual_gid_of(gid)

    def on_the_wire(self, path: AddressHandle) -> AddressHandle:
        """Return a program's path with the GIDs and the UDP port that packets carry."""
        if self.lid:
            routed = self._route_by_lid(path)
            if routed.dgid == infiniband.port_gid(path.dlid):
                gid = f" and the GID {gid_ip(path.dgid)}" if path.has_grh else ""
                self.warn_once(
                    f"no port on the network of {self.device.name} has the LID {path.dlid}{gid}, "
                    "so packets to it are lost; correct the path, or use another device"
                )
            return routed
        if not self.config.gids_are_addresses:
            path = replace(path, dgid=self._wire_gid(path.dgid))
        self._require_neighbour(path.dgid)
        source = self.gid_table.rows.get(path.sgid_index)  # it may just have moved
        wire_index = 0 if source is None else source.wire_index
        path = replace(path, sgid_index=wire_index, udp_port=self.udp_port_of(path.dgid))
        kind = self.config.addressing
        socket = ADDRESSING[kind]().socket_address(*gid_halves(path.dgid), path.udp_port)
        if self.config.link == UDP and socket is None:
            self.warn_once(
                f"no device with {kind} addressing has the GID {gid_ip(path.dgid)}, so packets to "
                "it are lost; give both ends the same --addressing and a GID index that exists"
            )
        return path

    def fit(self, new: QpAttributes, mask: QpMask) -> None:
        """Bring a queue pair's attributes into their ranges, or raise ``VerbsError``."""
        profile = self.config.profile
        for warning in granting.fit(new, mask, self.mtu, profile, has_partitions=bool(self.lid)):
            self.warn_once(warning)

    def finish_sends(self, indices: Collection[int] | None = None) -> None:
        """Wait until the present sends of these queue pairs, or of all, are complete or stalled.

        A card completes a megabyte within the time of a control call, and this NIC does not.
        """
        with self.engine() as engine:
            if indices is None:
                indices = np.flatnonzero(engine.qps.used.in_use).tolist()
            chosen = list(indices)
            qps = engine.qps.table[chosen]
        ends = qps.sq_tail
        moved_s = time.monotonic()
        while (sending := _are_sending(qps, ends)).any() and self.is_open:
            is_patient = (sending & (qps.sq_next < ends)).any() and not self._has_lost_sends
            time.sleep(_LOOK_EVERY_S)
            before = qps
            qps = engine.qps.table[chosen]  # a copy without the lock, which would stop the NIC
            has_moved = (qps.una_psn != before.una_psn) | (qps.high_psn != before.high_psn)
            if has_moved[sending].any():
                moved_s = time.monotonic()
            elif time.monotonic() - moved_s > (_UNSENT_STALL_S if is_patient else _STALL_S):
                self._has_lost_sends |= bool(is_patient)
                return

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
            self._each_turn()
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


def _are_sending(qps: RecordArray, ends: NDArray[np.int64]) -> NDArray[np.bool_]:
    """Mark the queue pairs with a send before their end, for which the peer may be ready."""
    are_ready = (qps.state == QpState.RTS) & (qps.met_rnr == 0)
    sending: NDArray[np.bool_] = are_ready & (qps.sq_head < ends)
    return sending


def _open_link(place: LinkPlace, config: FabricConfig) -> tuple[Link, Mtu]:
    """Open a link. Linux may choose a UDP port that is too low for a LID."""
    for _ in range(_TRIES_FOR_A_LID):
        link, mtu, _where = open_link(place, ADDRESSING[config.addressing]())
        if not config.is_infiniband or infiniband.lid_of(link.gids[0]):
            return link, mtu
        link.close()
    raise ConfigError(f"listen: no free port gives a LID; write one above {infiniband.LID_OFFSET}")


def _open_nic(
    device: DeviceIdentity, limits: EngineLimits, seed: int, *, in_child: bool
) -> tuple[SoftNic, Mtu]:
    """The NIC of a device, and the MTU of its port."""
    config, index = device.config, device.index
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
