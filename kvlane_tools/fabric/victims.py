"""Finds the flows that pauses have held for the sake of a queue that they never enter.

The load of a link over time is estimated from the flows, each at its mean rate. That costs a run
nothing, and tells a short flow's moment from the rest.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any, NamedTuple

import numpy as np

from emulator.fabric.state import PS_PER_S
from kvlane.verbs.enums import WrOpcode
from kvlane_tools.fabric.playing import FabricRun
from kvlane_tools.fabric.scenario import DSCPS_OF_A_PRIORITY, FRAMING_BYTES

_SLOWDOWN, _PAUSED = 1.5, 0.2


class VictimFlow(NamedTuple):
    """One victim. ``paused`` and ``root`` are ports."""

    slowdown: float
    took_ps: int
    flow: Any
    paused: int
    root: int


class _LinkLoads:
    """The ports that each flow's payload takes, and the time for which it keeps them busy."""

    def __init__(self, run: FabricRun) -> None:
        self._network, self._nic = run.network, run.scenario.nic
        flows = run.flows.copy()
        reads = flows[is_read := flows.opcode == WrOpcode.RDMA_READ]
        flows.host[is_read], flows.peer[is_read] = reads.peer, reads.host
        flows.qp[is_read] = reads.peer_qp
        ways = np.stack([flows.host, flows.qp])
        _, firsts, self.ways = np.unique(ways, axis=1, return_index=True, return_inverse=True)
        self.ways = self.ways.ravel()
        """For each flow, the number of its queue pair and direction."""
        self.paths = [run.simulation.path(flow) for flow in flows[firsts]]
        # A flow begins when the one before it in its queue pair has ended.
        order = np.lexsort((flows.end, self.ways))
        self.starts, self.ends = np.array(flows.start), np.array(flows.end)
        behind = np.flatnonzero(np.diff(self.ways[order]) == 0)
        later, earlier = order[behind + 1], order[behind]
        self.starts[later] = np.maximum(self.starts[later], self.ends[earlier])
        self.starts = np.minimum(self.starts, self.ends - 1)
        self.members = np.split(order, np.flatnonzero(np.diff(self.ways[order])) + 1)
        self.priorities = flows.dscp // DSCPS_OF_A_PRIORITY
        self._bits = 8.0 * flows.length * (1 + FRAMING_BYTES / self._nic.mtu_bytes)
        self._rates_bps = self._network.ports.rate_bps.copy()
        for host, bps in run.scenario.receive_bps.items():
            self._rates_bps[self._network.ports.peer[host]] = np.clip(bps, 1, self._rates_bps[host])
        crossing = defaultdict(list)
        for path, members in zip(self.paths, self.members, strict=True):
            for port in path:
                crossing[port].append(members)
        self.crossing = {port: np.concatenate(each) for port, each in crossing.items()}
        self._curves = {port: self._curve(port) for port in self.crossing}

    def _curve(self, port: int) -> tuple[Any, Any]:
        own = self.crossing[port]
        shares = self._bits[own] * PS_PER_S / self._rates_bps[port] / (self.ends - self.starts)[own]
        times = np.concatenate([self.starts[own], self.ends[own]])
        order = np.argsort(times)
        loads = np.cumsum(np.concatenate([shares, -shares])[order])
        return times[order], np.cumsum([0, *(loads[:-1] * np.diff(times[order]))])

    def busy_ps(self, port: int, flows: Any) -> Any:
        """Return the time for which a port was busy while each of some flows ran."""
        curve = self._curves[port]
        return np.interp(self.ends[flows], *curve) - np.interp(self.starts[flows], *curve)

    def needed_ps(self, path: list[int], flows: Any) -> Any:
        """Return the time that the busiest link, the window and the round trip explain."""
        frame_ps = 8.0 * self._nic.mtu_bytes * PS_PER_S / self._rates_bps[path]
        trip_ps = (2 * self._network.ports.delay_ps[path] + frame_ps).sum()
        by_window = trip_ps * self._bits[flows] / 8 / self._nic.window_bytes
        return trip_ps + np.max([by_window, *(self.busy_ps(port, flows) for port in path)], axis=0)

    def root(self, flow: int, port: int) -> int | None:
        """Return the saturated port that another flow through ``port`` takes, and this does not."""
        rivals = self.crossing[port]
        is_beside = (self.starts[rivals] < self.ends[flow]) & (
            self.ends[rivals] > self.starts[flow]
        )
        rivals = rivals[is_beside & (self.priorities[rivals] == self.priorities[flow])]
        paths = (self.paths[way] for way in np.unique(self.ways[rivals]))
        behind = {each for path in paths for each in path[path.index(port) :]}
        busy_ps = {each: self.busy_ps(each, flow) for each in behind}
        root = max(sorted(busy_ps), key=busy_ps.__getitem__)
        is_saturated = _SLOWDOWN * busy_ps[root] >= self.ends[flow] - self.starts[flow]
        return root if is_saturated and root not in self.paths[self.ways[flow]] else None


def victims(run: FabricRun) -> list[VictimFlow]:
    """Return the victims of a run whose flows have all completed, without a storm."""
    queues, found = run.network.settled_queues(), list[VictimFlow]()
    if not queues.tx_xoffs.any() or queues.storms.any() or not run.is_done.all():
        return found
    loads = _LinkLoads(run)
    for path, flows in zip(loads.paths, loads.members, strict=True):
        if not (inner := path[1:-1]):
            continue
        paused_ps = queues.rx_pause_ps[inner, loads.priorities[flows[0]]]
        took_ps, port = loads.ends[flows] - loads.starts[flows], inner[paused_ps.argmax()]
        slowdowns = took_ps / loads.needed_ps(path, flows)
        for at in np.flatnonzero((slowdowns > _SLOWDOWN) & (paused_ps.max() > _PAUSED * took_ps)):
            if (root := loads.root(flows[at], port)) is not None:
                found.append(
                    VictimFlow(slowdowns[at], took_ps[at], run.flows[flows[at]], port, root)
                )
    return found
