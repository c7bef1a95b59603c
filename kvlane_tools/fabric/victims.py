"""Finds the flows that pauses have held for the sake of a queue that they never enter.

The load of a link over time is estimated from the flows, each at its mean rate. That costs a run
nothing, and tells a short flow's moment from the rest.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any, NamedTuple

import numpy as np

from emulator.fabric.state import PS_PER_S
from kvlane_tools.fabric.playing import FabricRun
from kvlane_tools.fabric.scenario import FRAMING_BYTES

_SLOWDOWN, _PAUSED = 1.5, 0.2
_MOST_EXAMINED = 500
"""Of the flows that may be victims, only so many with the highest slowdown are examined."""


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
        flows, self.ways, self.paths = run.flows, run.paths.ways, run.paths.paths
        # A flow begins when the one before it in its queue pair has ended.
        order = np.lexsort((flows.end, self.ways))
        self.starts, self.ends = np.array(flows.start), np.array(flows.end)
        behind = np.flatnonzero(np.diff(self.ways[order]) == 0)
        later, earlier = order[behind + 1], order[behind]
        self.starts[later] = np.maximum(self.starts[later], self.ends[earlier])
        self.starts = np.minimum(self.starts, self.ends - 1)
        self.members = np.split(order, np.flatnonzero(np.diff(self.ways[order])) + 1)
        self.priorities = np.array(run.network.settings.priority_of)[flows.dscp]
        self._bits = 8.0 * flows.length * (1 + FRAMING_BYTES / self._nic.mtu_bytes)
        self._rates_bps = np.array(self._network.ports.rate_bps)
        self._delays_ps = np.array(self._network.ports.delay_ps)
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
        trip_ps = (2 * self._delays_ps[path] + frame_ps).sum()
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


def victims(run: FabricRun) -> tuple[list[VictimFlow], bool]:
    """Return the victims, and whether these are all. The flows must have ended without a storm."""
    queues = run.network.settled_queues().view(np.ndarray)
    if not queues["tx_xoffs"].any() or queues["storms"].any() or not run.is_done.all():
        return [], True
    loads, suspects = _LinkLoads(run), []
    for path, flows in zip(loads.paths, loads.members, strict=True):
        paused_ps = queues["rx_pause_ps"][inner := path[1:-1], loads.priorities[flows[0]]]
        took_ps = loads.ends[flows] - loads.starts[flows]
        if (is_paused := paused_ps.max(initial=0) > _PAUSED * took_ps).any():
            slowdowns, port = took_ps / loads.needed_ps(path, flows), inner[paused_ps.argmax()]
            for at in np.flatnonzero((slowdowns > _SLOWDOWN) & is_paused):
                suspects.append((slowdowns[at], took_ps[at], flows[at], port))
    found = []
    for slowdown, took, flow, port in sorted(suspects, reverse=True)[:_MOST_EXAMINED]:
        if (root := loads.root(flow, port)) is not None:
            found.append(VictimFlow(slowdown, took, run.flows[flow], port, root))
    return found, len(suspects) <= _MOST_EXAMINED
