"""``Simulation``: real transport engines behind the ports of a network, in virtual time."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Any

import numpy as np

from emulator.fabric import _run_kernels as kernels
from emulator.fabric._host_kernels import HOST_BITS
from emulator.fabric._pause_kernels import LOCAL_ADDRESS
from emulator.fabric.network import FabricNetwork
from emulator.fabric.state import AT_ONCE, CAPTURE, FRAME_BYTES, PAUSE, PS_PER_NS, SLOT_BYTES
from emulator.link import pcap
from emulator.link.frames import FRAME, IPV4_MAPPED_LOW
from emulator.link.gid import gid_of_halves
from emulator.roce.attributes import REQUIRED, AddressHandle, QpAttributes, QpCaps, QpMask
from emulator.roce.congestion.settings import DcqcnSettings, parse_dcqcn
from emulator.roce.engine import EngineLimits, RoceEngine
from emulator.roce.queue_pairs import MAX_READ_WINDOW_BYTES, MAX_WINDOW_BYTES
from emulator.wire.ip import emit_packet
from kvlane.errors import ConfigError
from kvlane.limits import MAX_FLOW_BYTES
from kvlane.seams import Rng
from kvlane.settings.config import BYTES, setting
from kvlane.verbs.enums import AccessFlags, Mtu, QpState, QpType, WrOpcode
from kvlane.verbs.protocols import QpOptions
from kvlane.verbs.records import RecordArray, new_records

OFF = "off"
_ACCESS = AccessFlags.LOCAL_WRITE | AccessFlags.REMOTE_WRITE | AccessFlags.REMOTE_READ
_STATES = (QpState.RESET, QpState.INIT, QpState.RTR, QpState.RTS)
_USUAL = QpOptions()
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
    """``flows`` are ``FLOW`` records; those with equal ``qp`` share a pair of queue pairs."""

    def __init__(
        self, network: FabricNetwork, nic: SimulatedNicSettings, flows: RecordArray, rng: Rng
    ) -> None:
        self.network, self.flows, self._nic = network, flows, nic
        self._memory = np.zeros(max(int(flows.length.max()), 1), np.uint8)
        count, net = network.host_count, network.record
        _, firsts, pairs = np.unique(flows.qp, return_index=True, return_inverse=True)
        qps = np.bincount(np.concatenate([flows.host[firsts], flows.peer[firsts]]), None, count)
        works = np.bincount(np.concatenate([flows.host, flows.peer]), None, count)
        network.ports.gid_lo[:count] = IPV4_MAPPED_LOW + (10 << HOST_BITS) + 1 + np.arange(count)
        network.ports.receive_bps[:count] = AT_ONCE
        self.engines = {
            host: self._engine(host, int(qps[host]), int(works[host]), rng)
            for host in np.flatnonzero(qps).tolist()
        }
        sends = np.bincount(pairs, flows.opcode == WrOpcode.SEND).astype(np.int64)
        sizes = zip(flows[firsts], np.bincount(pairs).tolist(), sends.tolist(), strict=True)
        made = np.array([self._connect(*each, rng) for each in sizes])[pairs]
        is_forth = flows.host == flows.host[firsts][pairs]
        flows.qp, flows.peer_qp = np.where(is_forth, made.T, made.T[::-1])
        roots = np.flatnonzero(flows.start >= 0)
        self._starts = roots[np.argsort(flows.start[roots], kind="stable")]
        net.starts, net.start_count = self._starts.ctypes.data, len(roots)
        net.flows, net.memory = flows.ctypes.data, self._memory.ctypes.data
        self.capture([], 0)

    def _engine(self, host: int, qps: int, works: int, rng: Rng) -> RoceEngine:
        port, memory = self.network.ports[host], self._memory
        engine = RoceEngine(
            gid=gid_of_halves(0, int(port.gid_lo)),
            source_port=0,
            window_bytes=MAX_READ_WINDOW_BYTES,
            rng=rng,
            limits=EngineLimits(1 << (qps + 2).bit_length(), 1, 1, 4),
        )
        if (dcqcn := _dcqcn_of(self._nic.dcqcn)) is not None:
            engine.enable_congestion_control(int(port.rate_bps), dcqcn=dcqcn)
        engine.cqs.create(works + 1)
        port.key = engine.regions.register(memory.ctypes.data, len(memory), _ACCESS, 1, memory)
        port.nic = engine.address
        return engine

    def _connect(self, flow: Any, works: int, sends: int, rng: Rng) -> list[int]:
        engines, nic = [self.engines[flow.host], self.engines[flow.peer]], self._nic
        options: dict[str, Any] = {"pd": 1, "send_cq": 0, "recv_cq": 0}
        made = [e.qps.create(QpType.RC, caps=QpCaps(works, sends), **options) for e in engines]
        psn, label = rng.getrandbits(24), rng.getrandbits(20)
        for engine, qp, peer, peer_qp in zip(engines, made, engines[::-1], made[::-1], strict=True):
            attributes = QpAttributes(
                qp_access_flags=int(_ACCESS),
                ah=AddressHandle(dgid=peer.gid, flow_label=label, traffic_class=4 * int(flow.dscp)),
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

    def path(self, flow: Any) -> list[int]:
        """Return the ports by which a flow's requests leave their host and each switch."""
        source, target, ports = int(flow.host), int(flow.peer), [int(flow.host)]
        entropy = int(self.engines[source].qps.table.source_port[flow.qp])
        while self.network.ports.peer[ports[-1]] != target:
            port = kernels.next_hop(self.network.address, ports[-1], source, target, entropy)
            if port < 0:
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
