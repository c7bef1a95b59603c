"""The path of each flow's payload, and the time that it would take in an idle network."""

from __future__ import annotations

import numpy as np

from emulator.fabric.simulation import Simulation
from emulator.fabric.state import PS_PER_S
from kvlane.transport.verbs.enums import WrOpcode
from kvlane_tools.fabric.scenario import FRAMING_BYTES

_LATER_FRAMING_BYTES = FRAMING_BYTES - 16
"""Only the first packet of a WRITE has a RETH."""


class FlowPaths:
    """A *way* is a connection in one direction. Paths follow the routes at the end of the run."""

    def __init__(self, simulation: Simulation, mtu_bytes: int) -> None:
        flows, ports = simulation.flows.view(np.ndarray), simulation.network.ports
        forth = np.stack([flows[name] for name in ("connection", "host", "peer", "source_port")])
        back = np.stack(
            [flows[name] for name in ("connection", "peer", "host", "peer_source_port")]
        )
        each = np.where(flows["opcode"] == WrOpcode.RDMA_READ, back, forth)
        distinct, ways = np.unique(each, axis=1, return_inverse=True)
        self.ways = ways.ravel()
        """For each flow, the number of its way."""
        self.paths = [simulation.path(*way[1:]) for way in distinct.T.tolist()]
        """For each way, the ports by which it leaves its host and each switch."""
        hops = np.concatenate(self.paths)
        firsts = np.cumsum([0, *map(len, self.paths[:-1])])
        self.rate_bps = np.minimum.reduceat(ports.rate_bps[hops], firsts)[self.ways]
        """For each flow, the rate of its slowest link."""
        delay_ps = np.add.reduceat(ports.delay_ps[hops], firsts)[self.ways]
        byte_ps = np.add.reduceat(8 * PS_PER_S / ports.rate_bps[hops], firsts)[self.ways]
        first_bytes = np.minimum(flows["length"], mtu_bytes) + FRAMING_BYTES
        self.trip_ps = 2 * delay_ps + (first_bytes + _LATER_FRAMING_BYTES) * byte_ps
        """For each flow, the time from its first packet's start to an ACK of it."""
        later_packets = -(-flows["length"] // mtu_bytes) - 1
        later_bytes = np.maximum(flows["length"] - mtu_bytes, 0)
        later_bytes += later_packets * _LATER_FRAMING_BYTES
        self.ideal_ps = self.trip_ps + later_bytes * (8 * PS_PER_S / self.rate_bps)
