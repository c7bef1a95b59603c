"""The ``emulator`` verbs backend: ``kvlane.transport.verbs.protocols`` over the emulated NIC."""

from __future__ import annotations

import itertools
import os
import secrets
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack
from dataclasses import dataclass, fields, replace
from typing import TYPE_CHECKING, cast

import numpy as np
from numpy.typing import NDArray

from emulator.link.addressing import Addressing, VirtualAddressing
from emulator.link.faults import FaultPlan
from emulator.link.socket_buffer import why_small
from emulator.nic.assembly import NicParts, assemble_nic
from emulator.nic.links import PCIE, RAW, UDP, LinkPlace, open_link
from emulator.nic.options import NicOptions
from emulator.nic.softnic import SoftNic
from emulator.roce.attributes import REQUIRED, AddressHandle, QpAttributes, QpCaps, QpMask
from emulator.roce.queue_pairs import MAX_READ_WINDOW_BYTES
from kvlane.base.settings.config import load_mapping, parse_endpoint
from kvlane.base.system.anonymous_pages import HUGE_PAGE_BYTES as HUGE_PAGE_BYTES
from kvlane.base.system.anonymous_pages import anonymous_memory as anonymous_memory
from kvlane.errors import ConfigError, VerbsError
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.transport.shm import backend as shm
from kvlane.transport.shm.device import ShmDevice
from kvlane.transport.verbs.calls import VerbCalls
from kvlane.transport.verbs.enums import AccessFlags, Mtu, QpState, QpType
from kvlane.transport.verbs.protocols import (
    Device,
    QpEndpoint,
    QpOptions,
    require_registrable,
    require_same_protection,
)
from kvlane.transport.verbs.records import RecordArray

if TYPE_CHECKING:
    from emulator.cm.listener import CmPort
    from emulator.link.psp import PspLayer

Place = tuple[str, int]
"""An interface's name and its network namespace."""

_domains = itertools.count(1)
"""Protection domain numbers. Each device gets its own, because devices may share a NIC."""

_LONGEST_TIMEOUT_CODE = 31


@dataclass(slots=True)
class SharedNic:
    """A NIC that all devices on one interface share, because only one can hold its UDP port."""

    nic: SoftNic
    options: NicOptions
    name: str
    mtu_bytes: int
    place: Place = ("", 0)
    users: int = 1
    psp: PspLayer | None = None

    def with_psp(self) -> tuple[PspLayer, int]:
        """Return the PSP layer, which the first call adds, and the MTU that leaves room for it."""
        if self.options.link != UDP:
            raise VerbsError("the raw link has no PSP; use the udp link, or set data_path to plain")
        from emulator.link.psp import PspLayer, protected_mtu_bytes

        if self.psp is None:
            with self.nic.engine() as engine:
                max_qps = engine.limits.max_qps
            # This may compile, so the NIC stays unlocked and serves its other queue pairs.
            layer = PspLayer(max_qps, time.monotonic_ns)
            with self.nic.lock:
                if self.psp is None:
                    self.nic.cover_link(layer)
                    self.psp = layer
        host, _ = parse_endpoint(self.options.listen)
        return self.psp, self.options.mtu_bytes or min(self.mtu_bytes, protected_mtu_bytes(host))

    def release(self) -> None:
        """Remove one user; the last one closes the NIC."""
        with _lock:
            self.users -= 1
            if self.users:
                return
            if _by_place.get(self.place) is self:
                del _by_place[self.place]
            # Close under the lock, so that the next opener finds the addresses free.
            self.nic.close()


_lock = threading.Lock()
_by_place: dict[Place, SharedNic] = {}


def shared_nic(options: NicOptions, open_nic: Callable[[], SharedNic]) -> SharedNic:
    """Return the interface's NIC, or open one; raise ``ConfigError`` if the options differ."""
    if not options.interface:
        return open_nic()
    place = (options.interface, os.stat("/proc/thread-self/ns/net").st_ino)
    with _lock:
        held = _by_place.get(place)
        if held is None:
            held = _by_place[place] = open_nic()
            held.place = place
        elif held.options != options:
            raise ConfigError(
                f"interface: this process has {options.interface} open with other options; "
                f"open it with the same ones, or close that device first"
            )
        else:
            held.users += 1
        return held


class EmulatedRegion:
    """A registered buffer."""

    def __init__(
        self, nic: SoftNic, pd: int, buffer: NDArray[np.uint8], access: AccessFlags
    ) -> None:
        self._nic = nic
        self.addr = int(buffer.ctypes.data)
        self.length = int(buffer.nbytes)
        with nic.engine() as engine:
            self.lkey = engine.regions.register(self.addr, self.length, access, pd, buffer)
        self.rkey = self.lkey
        self._open = True

    def close(self) -> None:
        """Deregister."""
        if self._open:
            self._open = False
            with self._nic.engine() as engine:
                engine.regions.deregister(self.lkey)


class EmulatedCq:
    """A completion queue."""

    def __init__(self, nic: SoftNic, depth: int) -> None:
        self._nic = nic
        with nic.engine() as engine:
            self.index = engine.cqs.create(depth)
            self.handle = engine.cqs.number(self.index)
        self._open = True

    def poll(self, out: RecordArray) -> int:
        """Move completions into ``out``."""
        if not self._open:
            raise VerbsError("the completion queue is closed")
        return self._nic.poll_cq(self.index, out)

    def close(self) -> None:
        """Destroy."""
        if self._open:
            self._open = False
            with self._nic.engine() as engine:
                engine.cqs.destroy(self.index)


class EmulatedQp:
    """A reliable connected queue pair."""

    def __init__(self, shared: SharedNic, pd: int, cq: EmulatedCq, options: QpOptions) -> None:
        self._nic = nic = shared.nic
        self._psp: PspLayer | None
        self._psp, mtu_bytes = shared.with_psp() if options.protected else (None, shared.mtu_bytes)
        self._options, self._traffic_class = options, shared.options.traffic_class
        caps = QpCaps(max_send_wr=options.max_send_wr, max_recv_wr=options.max_recv_wr)
        with nic.engine() as engine:
            self._index = engine.qps.create(
                QpType.RC, pd=pd, send_cq=cq.index, recv_cq=cq.index, caps=caps
            )
            access = AccessFlags.REMOTE_READ | AccessFlags.REMOTE_WRITE
            init = QpAttributes(qp_state=QpState.INIT, qp_access_flags=int(access))
            engine.qps.modify(self._index, init, _mask(QpState.RESET, QpState.INIT))
            self.handle = engine.qps.number(self._index)
            self.endpoint = QpEndpoint(
                gid=engine.gid,
                udp_port=nic.link.udp_port,
                qp_num=self.handle,
                psn=engine.qps.draw_psn(),
                mtu_bytes=mtu_bytes,
                psp=self._psp.protect(self.handle) if self._psp else b"",
            )
        self._open = True

    @property
    def state(self) -> QpState:
        """The state now."""
        if not self._open:
            return QpState.RESET
        with self._nic.engine() as engine:
            return engine.qps.state(self._index)

    def connect(self, remote: QpEndpoint) -> None:
        """Move the queue pair from INIT to RTS."""
        with self._nic.engine() as engine:
            self._require_open()
            require_same_protection(self.endpoint, remote)
            label = 0
            # In any other state the transition fails below, and the key must stay.
            if self._psp and engine.qps.state(self._index) == QpState.INIT:
                label = self._psp.connect(self.handle, remote.qp_num, remote.psp)
            path = QpAttributes(
                ah=AddressHandle(
                    dgid=remote.gid,
                    udp_port=remote.udp_port,
                    flow_label=label,
                    traffic_class=self._traffic_class,
                ),
                path_mtu=int(Mtu.from_bytes_size(min(self.endpoint.mtu_bytes, remote.mtu_bytes))),
                dest_qp_num=remote.qp_num,
                rq_psn=remote.psn,
                sq_psn=self.endpoint.psn,
                max_dest_rd_atomic=self._options.max_rd_atomic,
                max_rd_atomic=self._options.max_rd_atomic,
                min_rnr_timer=self._options.min_rnr_timer_code,
                timeout=_ack_timeout_code(self._options),
                retry_cnt=self._options.retry_count,
                rnr_retry=self._options.rnr_retry_count,
            )
            for old, new in (QpState.INIT, QpState.RTR), (QpState.RTR, QpState.RTS):
                engine.qps.modify(self._index, replace(path, qp_state=new), _mask(old, new))
            engine.qps.cut_reads(self._index)

    def post_recv(self, requests: RecordArray) -> None:
        """Post receives."""
        with self._nic.engine() as engine:
            self._require_open()
            engine.qps.post_recv(self._index, requests)

    def post_send(self, requests: RecordArray) -> None:
        """Post sends; their first packets leave before this returns."""
        with self._nic.engine() as engine:
            self._require_open()
            engine.qps.post_send(self._index, requests)

    def rouse_peer(self) -> None:
        """Do nothing: a wake-up packet would cost more time than it saves."""

    def _require_open(self) -> None:
        if not self._open:
            raise VerbsError("the queue pair is closed")

    def close(self) -> None:
        """Destroy the queue pair; its requests access no memory afterwards."""
        with self._nic.engine() as engine:
            if self._open:
                self._open = False
                engine.qps.destroy(self._index)
                if self._psp:
                    self._psp.forget(self.handle)


def _ack_timeout_code(options: QpOptions) -> int:
    """Return the code of the ACK timeout, which is four times as long for interpreted kernels.

    The NIC has no thread, so a peer acknowledges nothing while it works on a command. As plain
    Python, a STORE of 1,024 keys takes seconds, which would use up all retries.
    """
    code = options.ack_timeout_code
    if JIT_ENABLED or code == 0:  # 0 is no timeout (IBTA 1.7 section 9.9.2.1.1)
        return code
    return min(code + 2, _LONGEST_TIMEOUT_CODE)


def _mask(old: QpState, new: QpState) -> QpMask:
    """Select the attributes that one state transition applies."""
    return QpMask.STATE | REQUIRED[old, new][QpType.RC]


def _open_nic(options: NicOptions, addressing: Addressing | None) -> SharedNic:
    seed = options.seed or secrets.randbits(64)
    endpoint = parse_endpoint(options.listen)
    if options.link == UDP and ":" in endpoint[0]:
        raise ConfigError(
            f"listen: {options.listen} is an IPv6 address, and the udp link has IPv4 only; write "
            f"an IPv4 address of this host, such as 127.0.0.1:0"
        )
    place = LinkPlace(
        options.link,
        options.interface,
        endpoint,
        options.mtu_bytes,
        options.batching,
        options.switch,
    )
    link, mtu, where = open_link(place, addressing)
    parts = NicParts(
        faults=FaultPlan.parse(options.faults),
        pcap=options.pcap,
        trace=options.trace,
        congestion_bps=options.congestion_bps,
        dcqcn=options.dcqcn,
        mtu=mtu,
    )
    faults = f", faults {options.faults}" if options.faults else ""
    name = f"emulated NIC on {where}, MTU {mtu.nbytes}{faults}"
    nic = assemble_nic(link, parts, seed)
    with nic.engine() as engine:
        engine.regions.hide_keys(secrets.SystemRandom())
    return SharedNic(nic, options, name, mtu.nbytes)


class EmulatedDevice:
    """An emulated NIC port with one protection domain."""

    max_message_bytes = 1 << 31
    moves_alone = False

    def __init__(self, options: NicOptions, addressing: Addressing | None = None) -> None:
        self._shared = shared_nic(options, lambda: _open_nic(options, addressing))
        self._nic = self.nic = self._shared.nic
        self.mtu_bytes = self._shared.mtu_bytes
        self.calls: VerbCalls = self._nic.calls
        self.name = self._shared.name
        self.protection = "psp" if options.link == UDP else "none"
        self.small_buffer = why_small(self._nic.link.receive_window_bytes, MAX_READ_WINDOW_BYTES)
        """The cause if the socket's buffer shrinks the window; otherwise empty."""
        self._pd = self.pd = next(_domains)
        self._qps: weakref.WeakSet[EmulatedQp] = weakref.WeakSet()
        self._cqs: weakref.WeakSet[EmulatedCq] = weakref.WeakSet()
        self._regions: weakref.WeakSet[EmulatedRegion] = weakref.WeakSet()
        self._is_traced = bool(options.trace)
        self._open = True

    @property
    def calls_python(self) -> bool:
        """Whether packets pass Python: for a trace, a capture, faults or PSP."""
        return self._is_traced or not self._nic.has_compiled_link

    def alloc(self, nbytes: int) -> NDArray[np.uint8]:
        """Page-aligned zeroed memory."""
        return anonymous_memory(nbytes)

    def register(self, buffer: NDArray[np.uint8], access: AccessFlags) -> EmulatedRegion:
        """Register a contiguous array."""
        require_registrable(buffer, access)
        region = EmulatedRegion(self._nic, self._pd, buffer, access)
        self._regions.add(region)
        return region

    def create_cq(self, depth: int) -> EmulatedCq:
        """A completion queue."""
        cq = EmulatedCq(self._nic, depth)
        self._cqs.add(cq)
        return cq

    def create_qp(self, cq: EmulatedCq, options: QpOptions) -> EmulatedQp:
        """A queue pair in INIT."""
        qp = EmulatedQp(self._shared, self._pd, cq, options)
        self._qps.add(qp)
        return qp

    def hold(self) -> AbstractContextManager[None]:
        """Return the lock that reserves the NIC for one thread."""
        return self._nic.lock

    def take_fault(self) -> BaseException | None:
        """Return and clear the error of a failed function in ``calls``."""
        return self._nic.take_fault()

    def progress(self) -> bool:
        """Do the NIC's work in this thread."""
        return self._nic.progress()

    def wait(self, timeout_ms: float, wake_fd: int = -1) -> None:
        """Sleep until there may be work."""
        self._nic.wait(timeout_ms, wake_fd)

    def counters(self) -> dict[str, int]:
        """The port's counters."""
        return self._nic.counters()

    def close(self) -> None:
        """Close this device's queues and regions, and the NIC unless another device shares it."""
        if not self._open:
            return
        self._open = False
        for group in (self._qps, self._cqs, self._regions):
            for each in group.copy():
                each.close()
        self._shared.release()


options_type = NicOptions


def open_device(options: Mapping[str, object]) -> EmulatedDevice | ShmDevice:
    """Open an emulated NIC; see ``NicOptions`` for what ``options`` may hold."""
    chosen = load_mapping(NicOptions, options, where="device.options")
    return _open_pcie(chosen, 1)[0] if chosen.link == PCIE else EmulatedDevice(chosen)


def _open_pcie(options: NicOptions, count: int) -> Sequence[ShmDevice]:
    names = (each.name for each in fields(shm.ShmOptions))
    return shm.open_ports({name: getattr(options, name) for name in names}, count)


def open_cm_port(options: Mapping[str, object], host: str) -> CmPort:
    """Open the raw link's NIC, or else a further one with the udp link, with queue pair 1."""
    from emulator.cm.listener import CmPort

    chosen = load_mapping(NicOptions, options, where="device.options")
    if not (is_raw := chosen.link == RAW):
        if ":" in host:
            raise ConfigError(
                f"{host} is IPv6, and the udp link has IPv4 only; name an IPv4 address"
            )
        listen = f"{'127.0.0.1' if host == '0.0.0.0' else host}:0"
        chosen = replace(chosen, channels=0, directory="", revocable=False)
        chosen = replace(chosen, link=UDP, listen=listen, pcap="", trace="")
    device = EmulatedDevice(chosen, None if is_raw else VirtualAddressing())
    facts = device.nic, device.pd, device.mtu_bytes, host
    return CmPort(cast(Device, device), *facts, is_raw=is_raw)


def open_listener(options: Mapping[str, object], host: str, port: int) -> CmPort:
    """Listen at an IP address through the connection manager."""
    listener = open_cm_port(options, host)
    listener.listen(port)
    return listener


def open_ports(
    options: Mapping[str, object], count: int
) -> Sequence[EmulatedDevice] | Sequence[ShmDevice]:
    """Open ``count`` NICs, or only one if the options name an interface, a capture or a trace. If
    ``listen`` names a UDP port, they use consecutive ports or raise ``ConfigError``."""
    chosen = load_mapping(NicOptions, options, where="device.options")
    if chosen.link == PCIE:
        return _open_pcie(chosen, count)
    alone = chosen.link == RAW or chosen.pcap or chosen.trace
    with ExitStack() as undo:
        devices: list[EmulatedDevice] = []
        for number in range(1 if alone else count):
            devices.append(_open_further(chosen, number, count))
            undo.callback(devices[-1].close)
        undo.pop_all()
    return devices


def _open_further(options: NicOptions, number: int, count: int) -> EmulatedDevice:
    """Open NIC ``number``. The user named only the first port, so errors explain the others."""
    try:
        return EmulatedDevice(_numbered(options, number))
    except ConfigError as error:
        if number == 0:
            raise
        raise ConfigError(
            f"{error}; the {count} ports of an agent with {count} workers follow {options.listen}: "
            f"set data.workers to {number} or less, or have the NIC listen where {count} ports in "
            f"a row are free, or on port 0"
        ) from error


def _numbered(options: NicOptions, number: int) -> NicOptions:
    """Return the options for NIC ``number``, with its own UDP port and seed."""
    _, port = parse_endpoint(options.listen)
    host = options.listen.rpartition(":")[0]
    seed = options.seed + number if options.seed else 0
    return replace(options, listen=f"{host}:{port + number if port else 0}", seed=seed)
