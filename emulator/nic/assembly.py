"""Assembly of a NIC. From the wire inwards: link, faults, trace, capture, transport engine."""

from __future__ import annotations

import random
import time
from dataclasses import dataclass, field

from emulator.link.faults import FaultLink, FaultPlan
from emulator.link.pcap import PcapLink
from emulator.link.switched import SwitchedLink
from emulator.link.trace import TraceLink
from emulator.nic.softnic import SoftNic
from emulator.roce.congestion.settings import parse_dcqcn
from emulator.roce.engine import EngineLimits, RoceEngine
from emulator.trace.sinks import JsonLines
from emulator.trace.tracer import Tracer
from emulator.wire.frames import Link
from kvlane.base.seams import Clock
from kvlane.errors import ConfigError
from kvlane.transport.verbs.enums import Mtu


@dataclass(frozen=True, slots=True, kw_only=True)
class NicParts:
    """The port's MTU, a NIC's optional parts and its sizes. ``NicOptions`` describes the parts."""

    mtu: Mtu = Mtu.MTU_4096
    faults: FaultPlan = field(default_factory=FaultPlan)
    pcap: str = ""
    trace: str = ""
    congestion_bps: int = 0
    dcqcn: str = ""
    limits: EngineLimits = field(default_factory=EngineLimits)


def assemble_nic(
    link: Link, parts: NicParts, seed: int, clock: Clock = time.monotonic_ns
) -> SoftNic:
    """Build a NIC on an open link. ``seed`` determines the faults and the first PSNs.

    If a file cannot be written, close the link and raise ``ConfigError``.
    """
    lowest = link
    try:
        sink = JsonLines(parts.trace) if parts.trace else None
        if parts.faults != FaultPlan():
            link = FaultLink(link, parts.faults, random.Random(seed))
        if sink is not None:
            link = TraceLink(link, sink, clock)
        if parts.pcap:
            link = PcapLink(link, parts.pcap, clock)
    except OSError as error:
        link.close()
        raise ConfigError(
            f"pcap or trace: cannot write {error.filename}: {error.strerror}; "
            f"name a file in a directory that exists"
        ) from error
    engine = RoceEngine(
        gid=link.gid,
        source_port=link.source_port,
        window_bytes=link.receive_window_bytes,
        rng=random.Random(seed + 1),
        port_mtu=parts.mtu,
        more_gids=link.gids[1:],
        limits=parts.limits,
    )
    if parts.congestion_bps:
        engine.enable_congestion_control(parts.congestion_bps, dcqcn=parse_dcqcn(parts.dcqcn))
    if isinstance(lowest, SwitchedLink):
        lowest.on_pause, engine.priority_of = engine.pause, lowest.priority_of.tolist()
    if sink is not None:
        Tracer(engine, sink, clock)
    return SoftNic(engine, link, clock)
