"""``Simulation``: real transport engines behind the ports of a network, in virtual time."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np

from emulator.fabric import _run_kernels as kernels
from emulator.fabric._host_kernels import HOST_BITS
from emulator.fabric._pause_kernels import LOCAL_ADDRESS
from emulator.fabric.network import FabricNetwork
from emulator.fabric.state import (
    AT_ONCE,
    CAPTURE,
    FRAME_BYTES,
    NEVER,
    NO_PORT,
    PAUSE,
    PS_PER_NS,
    SLOT_BYTES,
)
from emulator.link import pcap
from emulator.roce.attributes import REQUIRED, AddressHandle, QpAttributes, QpCaps, QpMask
from emulator.roce.congestion.settings import DcqcnSettings, parse_dcqcn
from emulator.roce.engine import EngineLimits, RoceEngine
from emulator.roce.queue_pairs import MAX_READ_WINDOW_BYTES, MAX_WINDOW_BYTES
from emulator.wire.frames import FRAME, IPV4_MAPPED_LOW
from emulator.wire.gid import gid_of_halves
from emulator.wire.ip import emit_packet
from kvlane.base.seams import Rng
from kvlane.base.settings.config import BYTES, setting
from kvlane.errors import CapacityError, ConfigError
from kvlane.limits import MAX_FABRIC_CONNECTIONS, MAX_FLOW_BYTES, MAX_PORT_CONNECTIONS
from kvlane.transport.verbs.enums import AccessFlags, Mtu, QpState, QpType, WrOpcode
from kvlane.transport.verbs.protocols import QpOptions
from kvlane.transport.verbs.records import RecordArray, new_records

OFF = "off"
_ACCESS = AccessFlags.LOCAL_WRITE | AccessFlags.REMOTE_WRITE | AccessFlags.REMOTE_READ
_STATES = (QpState.RESET, QpState.INIT, QpState.RTR, QpState.RTS)
_USUAL = QpOptions()
_OPENED_AT_ONCE = 256
_IPV4_TYPE = b"\x08\x00"


def _dcqcn_of(text: str) -> DcqcnSettings | None:
    return None if text == OFF else parse_dcqcn(text)


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulatedNicSettings:
    """The NIC of every host."""

    dscp: int = setting(26, "DSCP of the traffic.", minimum=0, maximum=63)
    dcqcn: str = setting(
        OFF,
        "Congestion control: off, or as the NIC's option dcqcn.",
        check=_dcqcn_of,
        separator=",",
    )
    mtu_bytes: int = setting(4096, "Path MTU.", minimum=256, maximum=4096)
    window_bytes: int = setting(
        MAX_WINDOW_BYTES,
        "Unacknowledged bytes of a queue pair.",
        unit=BYTES,
        minimum=32 << 10,
        maximum=MAX_FLOW_BYTES,
    )
    ack_timeout_code: int = setting(
        _USUAL.ack_timeout_code,
        "A lost last packet is sent again after 4.096 us times 2 to this power. The second try "
        "waits twice as long, and later ones four times.",
        minimum=1,
        maximum=31,
    )

    def validate(self) -> None:
        """Raise ``ConfigError`` for an MTU that RoCE lacks."""
        if self.mtu_bytes.bit_count() != 1:
            raise ConfigError("mtu_bytes: it is no path MTU; write 256, 512, 1024, 2048 or 4096")


class Simulation:
    """``flows`` are ``FLOW`` records; those with equal ``qp`` share a pair of queue pairs.

    A connection exists only around its flows, because an engine looks at all for each packet.
    """

    def __init__(
        self, network: FabricNetwork, nic: SimulatedNicSettings, flows: RecordArray, rng: Rng
    ) -> None:
        self.network, self.flows, self._nic, self._rng = network, flows, nic, rng
        self._rows = rows = flows.view(np.ndarray)
        self._memory = np.zeros(max(int(flows.length.max()), 1), np.uint8)
        count, net = network.host_count, network.record
        _, firsts, flows.connection = np.unique(flows.qp, return_index=True, return_inverse=True)
        qps = np.bincount(np.concatenate([flows.host[firsts], flows.peer[firsts]]), None, count)
        works = np.bincount(np.concatenate([flows.host, flows.peer]), None, count)
        network.ports.gid_lo[:count] = IPV4_MAPPED_LOW + (10 << HOST_BITS) + 1 + np.arange(count)
        network.ports.receive_bps[:count] = AT_ONCE
        self.engines = {
            host: self._engine(host, int(qps[host]), int(works[host]), rng)
            for host in np.flatnonzero(qps).tolist()
        }
        self.attach_nics()
        roots = np.flatnonzero(flows.start >= 0)
        self._starts = roots[np.argsort(flows.start[roots], kind="stable")]
        net.starts, net.start_count = self._starts.ctypes.data, len(roots)
        net.flows, net.memory = flows.ctypes.data, self._memory.ctypes.data
        order = np.argsort(rows["connection"], kind="stable")
        self._members = np.split(order, np.flatnonzero(np.diff(rows["connection"][order])) + 1)
        """The flows of each connection."""
        _, firsts = np.unique(rows["connection"][self._starts], return_index=True)
        self._unopened = deque(
            rows[self._starts[np.sort(firsts)]][["start", "connection"]].tolist()
        )
        """The start and the number of each connection that is still to come."""
        self._open: list[int] = []
        self._open_counts = Counter[int]()
        self._open_next()
        self.capture([], 0)

    def run(self, until_ps: int) -> None:
        """Advance the time as ``FabricNetwork.run`` does, or to the next connections."""
        if self._unopened and self._unopened[0][0] <= self.network.now_ps + 1:
            self._close_ended()
            self._open_next()
        self.network.run(min(until_ps, self._unopened[0][0] - 1 if self._unopened else NEVER))

    def attach_nics(self) -> None:
        """Give each NIC the link that it should use now."""
        network, rings = self.network, defaultdict(list)
        ports = network.ports
        for host in self.engines:
            rings[network.standby_of(host)].append(host)
        ports.sender[: network.host_count] = NO_PORT
        for link, ring in rings.items():
            ports.via[ring], ports.sender[link] = link, ring[0]
            ports.next_sender[ring] = np.roll(ring, -1)
            kernels.wake_port(network.address, link)

    def _engine(self, host: int, qps: int, works: int, rng: Rng) -> RoceEngine:
        port, memory = self.network.ports[host], self._memory
        engine = RoceEngine(
            gid=gid_of_halves(0, int(port.gid_lo)),
            source_port=0,
            window_bytes=MAX_READ_WINDOW_BYTES,
            rng=rng,
            limits=EngineLimits(1 << (min(qps, MAX_PORT_CONNECTIONS) + 2).bit_length(), 1, 1, 4),
        )
        if (dcqcn := _dcqcn_of(self._nic.dcqcn)) is not None:
            engine.enable_congestion_control(int(port.rate_bps), dcqcn=dcqcn)
        engine.cqs.create(works + 1)
        port.key = engine.regions.register(memory.ctypes.data, len(memory), _ACCESS, 1, memory)
        port.nic = engine.address
        return engine

    def _open_next(self) -> None:
        unopened, due, now_ps = self._unopened, list[int](), self.network.now_ps
        most = min(max(_OPENED_AT_ONCE, self.network.host_count), MAX_PORT_CONNECTIONS // 2)
        while unopened and (len(due) < most or unopened[0][0] <= now_ps + 1):
            due.append(unopened.popleft()[1])
        self._open += due
        for members in (self._members[connection] for connection in sorted(due)):
            rows = self._rows[members]
            ends = [int(rows["host"][0]), int(rows["peer"][0])]
            self._count_open(ends)
            sends = int(np.count_nonzero(rows["opcode"] == WrOpcode.SEND))
            made = self._connect(ends, int(rows["dscp"][0]), len(rows), sends)
            sides = (rows["host"] != ends[0]).astype(np.int64)
            sources = [
                self.engines[h].qps.table["source_port"][qp]
                for h, qp in zip(ends, made, strict=True)
            ]
            for name, values in ("qp", np.array(made)), ("source_port", np.array(sources)):
                rows[name], rows[f"peer_{name}"] = values[sides], values[1 - sides]
            self._rows[members] = rows

    def _count_open(self, ends: list[int]) -> None:
        self._open_counts.update(ends)
        busiest = max(self._open_counts[host] for host in ends)
        if len(self._open) > MAX_FABRIC_CONNECTIONS or busiest > MAX_PORT_CONNECTIONS:
            raise CapacityError(
                f"more than {MAX_FABRIC_CONNECTIONS:,} connections are open, or more than "
                f"{MAX_PORT_CONNECTIONS:,} at one port; start fewer flows at once"
            )

    def _close_ended(self) -> None:
        ends, still_open = self._rows["end"], []
        for connection in self._open:
            if not ends[members := self._members[connection]].all():
                still_open.append(connection)
                continue
            host, peer, qp, peer_qp = self._rows[members[0]][["host", "peer", "qp", "peer_qp"]]
            self.engines[host].qps.destroy(int(qp))
            self.engines[peer].qps.destroy(int(peer_qp))
            self._open_counts.subtract((int(host), int(peer)))
        self._open = still_open

    def _connect(self, ends: list[int], dscp: int, works: int, sends: int) -> list[int]:
        engines, nic, rng = [self.engines[host] for host in ends], self._nic, self._rng
        options: dict[str, Any] = {"pd": 1, "send_cq": 0, "recv_cq": 0}
        made = [e.qps.create(QpType.RC, caps=QpCaps(works, sends), **options) for e in engines]
        psn, label = rng.getrandbits(24), rng.getrandbits(20)
        for engine, qp, peer, peer_qp in zip(engines, made, engines[::-1], made[::-1], strict=True):
            attributes = QpAttributes(
                qp_access_flags=int(_ACCESS),
                ah=AddressHandle(dgid=peer.gid, flow_label=label, traffic_class=4 * dscp),
                path_mtu=int(Mtu.from_bytes_size(nic.mtu_bytes)),
                dest_qp_num=peer.qps.number(peer_qp),
                rq_psn=psn,
                sq_psn=psn,
                max_rd_atomic=_USUAL.max_rd_atomic,
                max_dest_rd_atomic=_USUAL.max_rd_atomic,
                timeout=nic.ack_timeout_code,
                retry_cnt=_USUAL.retry_count,
            )
            for before, after in pairwise(_STATES):
                attributes.qp_state = after
                engine.qps.modify(qp, attributes, QpMask.STATE | REQUIRED[before, after][QpType.RC])
            engine.qps.table.window[qp] = nic.window_bytes // nic.mtu_bytes
        return made

    @property
    def has_ended(self) -> bool:
        """Whether all flows have ended."""
        net = self.network.record
        return bool(net.started == net.start_count and not net.open_flows)

    def path(self, source: int, target: int, source_port: int) -> list[int]:
        """Return the ports by which a queue pair's frames leave their host and each switch."""
        table, address = self.network.ports.view(np.ndarray), self.network.address
        ports, last = [int(table["via"][source])], table["peer"][table["via"][target]]
        while ports[-1] != last:
            if (port := kernels.next_hop(address, ports[-1], source, target, source_port)) < 0:
                break
            ports.append(int(port))
        return ports

    def nic_counters(self) -> Counter[str]:
        """Return the sums of all transport engines' counters."""
        return sum((Counter(engine.counters()) for engine in self.engines.values()), Counter())

    def capture(self, ports: list[int], most: int) -> None:
        """Keep the first frames that arrive at some ports."""
        self._captures, net = new_records(CAPTURE, most), self.network.record
        self._slots = np.zeros((most, SLOT_BYTES), np.uint8)
        self.network.ports.is_captured[ports] = 1
        net.captures, net.capture_slots = self._captures.ctypes.data, self._slots.ctypes.data
        net.max_captures = most

    def captured(self) -> Iterator[bytes]:
        """Yield the blocks of a pcapng file with these frames."""
        yield pcap.section_header("kvlane fabric")
        yield pcap.interface_description("cable", pcap.LINKTYPE_ETHERNET)
        peers = self.network.ports.peer.tolist()
        for row, (at_ps, port, priority) in enumerate(
            self._captures[: self.network.record.captured].tolist()
        ):
            frame = self._slots[row, :FRAME_BYTES].view(FRAME)[0]
            body = self._slots[row, FRAME_BYTES:][: frame["length"]].tobytes()
            if priority != PAUSE:
                ends = ((LOCAL_ADDRESS + each).to_bytes(6, "big") for each in (port, peers[port]))
                body = b"".join([*ends, _IPV4_TYPE, emit_packet(frame, body)])
            way = pcap.PacketDirection.INBOUND
            yield pcap.enhanced_packet(
                body, at_ps // PS_PER_NS, way, self.network.name(peers[port])
            )
