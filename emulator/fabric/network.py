"""``FabricNetwork``: the tables of hosts, switches and cables, their routes and their counters."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from graphlib import CycleError, TopologicalSorter
from itertools import product
from typing import Any, NamedTuple

import numpy as np

from emulator.fabric import _run_kernels as kernels
from emulator.fabric import state
from emulator.fabric.settings import SwitchSettings
from emulator.fabric.state import NEVER, NO_PORT, ONE, PS_PER_NS, PS_PER_US, SLOT_BYTES, TIMERS
from emulator.link.cable import NIC_COUNTERS
from emulator.wire.frames import PRIORITIES, dscp_bits
from kvlane.base.seams import Rng
from kvlane.errors import ConfigError
from kvlane.transport.verbs.records import new_records

SWITCH_COUNTERS = {
    "SAI_PORT_STAT_PFC_{}_RX_PKTS": "rx_pauses",
    "SAI_PORT_STAT_PFC_{}_TX_PKTS": "tx_pauses",
    "SAI_PORT_STAT_PFC_{}_RX_PAUSE_DURATION_US": "rx_pause_ps",
    "SAI_PORT_STAT_PFC_{}_TX_PAUSE_DURATION_US": "tx_pause_ps",
    "SAI_QUEUE_STAT_PACKETS:{}": "tx_frames",
    "SAI_QUEUE_STAT_BYTES:{}": "tx_bytes",
    "SAI_QUEUE_STAT_WRED_ECN_MARKED_PACKETS:{}": "marked_frames",
    "SAI_QUEUE_STAT_DROPPED_PACKETS:{}": "dropped_frames",
    "SAI_QUEUE_STAT_SHARED_WATERMARK_BYTES:{}": "peak_bytes",
    "SAI_INGRESS_PRIORITY_GROUP_STAT_XOFF_ROOM_WATERMARK_BYTES:{}": "peak_headroom_bytes",
    "SAI_INGRESS_PRIORITY_GROUP_STAT_DROPPED_PACKETS:{}": "refused_frames",
    "PFC_WD_QUEUE_STATS_DEADLOCK_DETECTED:{}": "storms",
    "PFC_WD_QUEUE_STATS_DEADLOCK_RESTORED:{}": "restores",
}
"""SONiC's names, each with its field of ``QUEUE``; the braces take the priority."""
_LEAST_NIC_BUFFER_BYTES = 256 << 10


class Cable(NamedTuple):
    """A link between two nodes, by their names."""

    a: str
    b: str
    rate_bps: int
    delay_ns: int
    loss: float = 0.0
    """The part of all frames that it loses."""


class FabricNetwork:
    """Cables join hosts to switches, and switches. All names but the hosts' are switches."""

    def __init__(
        self,
        hosts: Sequence[str],
        cables: Sequence[Cable],
        settings: SwitchSettings,
        frame_bytes: int,
        packets: int,
        rng: Rng,
    ) -> None:
        """``frame_bytes`` is the longest frame on a wire, and ``packets`` the most at one time."""
        self.settings = settings
        numbers = {name: number for number, name in enumerate(hosts)}
        ends = [(c, side) for c in range(len(cables)) for side in (0, 1)]
        ends.sort(key=lambda end: numbers.get(cables[end[0]][:2][end[1]], len(hosts)))
        self.nodes = [cables[c][:2][side] for c, side in ends]
        """The name of each port's node."""
        self.host_count = sum(name in numbers for name in self.nodes)
        """The number of the hosts' ports, which come first."""
        self.ports_of: dict[str, list[int]] = {name: [] for name in hosts}
        for port, name in enumerate(self.nodes[: self.host_count]):
            self.ports_of[name].append(port)
        self.switch_names = list(dict.fromkeys(self.nodes[self.host_count :]))
        self.ports = new_records(state.PORT, len(ends))
        self._queues = new_records(state.QUEUE, PRIORITIES * len(ends))
        self.queues = self._queues.reshape(-1, PRIORITIES)
        self.switches = new_records(state.SWITCH, len(self.switch_names))
        self._packets = new_records(state.PACKET, packets)
        self._slots, self._scratch = (
            np.zeros((packets, SLOT_BYTES), np.uint8),
            np.zeros(32, np.int64),
        )
        self._timers = np.full(2 << (TIMERS * len(ends) - 1).bit_length(), NEVER, np.int64)
        self._record = new_records(state.NETWORK, 1)
        self.record, self.address = self._record[0], int(self._record.ctypes.data)
        self.needed_headroom = np.array(
            [settings.needed_headroom_bytes(*cables[c][2:4], frame_bytes) for c, _ in ends]
        )
        self._connect(cables, ends)
        self._homes = self.ports.switch[: self.host_count].tolist()
        self._rates_bps = self.ports.rate_bps.tolist()
        self._share_buffers()
        self.switches.salt = [rng.getrandbits(31) for _ in self.switch_names]
        self._fill_record(rng)
        self.route()
        self._planned_hops = {home: hops.tolist() for home, hops in self._hops.items()}
        """The distance of each switch from those with hosts, while no link has failed."""

    def _connect(self, cables: Sequence[Cable], ends: list[tuple[int, int]]) -> None:
        ports, places = self.ports, {end: index for index, end in enumerate(ends)}
        ports.peer = [places[c, 1 - side] for c, side in ends]
        ports.rate_bps = [cables[c].rate_bps for c, _ in ends]
        ports.delay_ps = [cables[c].delay_ns * PS_PER_NS for c, _ in ends]
        ports.headroom_bytes = self.settings.headroom_bytes or self.needed_headroom
        ports.loss = [math.ceil(cables[c].loss * ONE) for c, _ in ends]
        ports.via, ports.sender = np.arange(len(ports)), NO_PORT
        for rate_bps in np.unique(ports.rate_bps).tolist():
            ecn, alike = self.settings.ecn_at(rate_bps), ports.rate_bps == rate_bps
            ports.ecn_min_bytes[alike] = ecn.ecn_min_bytes
            ports.ecn_max_bytes[alike] = ecn.ecn_max_bytes
            ports.ecn_probability[alike] = round(ecn.ecn_probability * ONE)
        numbers = {name: number for number, name in enumerate(self.switch_names)}
        ports.switch = [numbers.get(name, 0) for name in self.nodes]
        ports.switch[: self.host_count] = ports.switch[ports.peer[: self.host_count]]

    def _share_buffers(self) -> None:
        settings, own = self.settings, self.ports[self.host_count :]
        pool_bytes = settings.headroom_pool_bytes * bool(settings.lossless)
        fixed = settings.reserve_bytes + own.headroom_bytes * (not pool_bytes)
        taken = (
            np.bincount(own.switch, fixed * len(settings.lossless)).astype(np.int64) + pool_bytes
        )
        if taken.max() >= settings.buffer_bytes:
            raise ConfigError(
                f"buffer_bytes: reserve and headroom of {(own.switch == taken.argmax()).sum()} "
                f"ports take {taken.max()} bytes, and the buffer has {settings.buffer_bytes}; set "
                f"buffer_bytes higher, or share less headroom by headroom_pool_bytes"
            )
        self.switches.shared_bytes = settings.buffer_bytes - taken

    def _fill_record(self, rng: Rng) -> None:
        net, settings = self.record, self.settings
        net.timers, net.leaves = self._timers.ctypes.data, len(self._timers) // 2
        net.ports, net.host_count = self.ports.ctypes.data, self.host_count
        net.switches, net.switch_count = self.switches.ctypes.data, len(self.switches)
        net.packets, net.max_packets = self._packets.ctypes.data, len(self._packets)
        net.queues, net.slots = self._queues.ctypes.data, self._slots.ctypes.data
        net.scratch, net.draws = self._scratch.ctypes.data, rng.getrandbits(31)
        net.lossless = sum(1 << priority for priority in settings.lossless)
        net.reserve_bytes, net.alpha = settings.reserve_bytes, round(settings.alpha * ONE)
        priority_of, net.pool_bytes = settings.priority_of, settings.headroom_pool_bytes
        bits = [dscp_bits(1 << priority, priority_of) for priority in range(PRIORITIES)]
        self._tables = [np.array(e, np.int64) for e in (priority_of, bits, settings.weight_of)]
        net.priorities, net.dscp_bits, net.weights = (each.ctypes.data for each in self._tables)
        net.response_ps = settings.response_ns * PS_PER_NS
        net.watchdog_ps = settings.watchdog_us * PS_PER_US
        needed = self.needed_headroom[: self.host_count].max()
        net.nic_buffer_bytes = max(_LEAST_NIC_BUFFER_BYTES, 4 * needed)

    def route(self) -> None:
        """Compute all shortest paths over the cables that are up."""
        ports, count = self.ports, len(self.switches)
        inner = np.flatnonzero((ports.peer >= self.host_count) & (ports.is_down == 0))
        inner = inner[inner >= self.host_count]
        inner = inner[np.argsort(ports.switch[inner], kind="stable")]
        here, there = ports.switch[inner], ports.switch[ports.peer[inner]]
        self._routes, groups, choices = np.zeros((count, count), np.int64), {(): 0}, [0]
        self._hops = {}
        for home in sorted(set(self._homes)):
            hops, distance = np.where(np.arange(count) == home, 0, count), 0
            while len(reached := here[(hops[there] == distance) & (hops[here] == count)]):
                hops[reached] = distance = distance + 1
            self._hops[home] = hops
            is_nearer = hops[there] == hops[here] - 1
            switches, firsts = np.unique(here[is_nearer], return_index=True)
            for switch, own in zip(switches, np.split(inner[is_nearer], firsts[1:]), strict=False):
                if (group := tuple(own.tolist())) not in groups:
                    groups[group] = len(choices)
                    choices += len(group), *group
                self._routes[switch, home] = groups[group]
        self._choices = np.array(choices, np.int64)
        self.record.routes, self.record.choices = (
            self._routes.ctypes.data,
            self._choices.ctypes.data,
        )

    def nearest_ports(self, host: str, peer: str) -> list[tuple[int, int]]:
        """Return the pairs of two hosts' ports that have the shortest and then fastest paths."""
        costs = {}
        for ends in product(self.ports_of[host], self.ports_of[peer]):
            if (hops := self._hops_between(*ends)) < len(self.switches):
                costs[ends] = hops, -min(self._rates_bps[port] for port in ends)
        return [ends for ends, cost in costs.items() if cost == min(costs.values())]

    def _hops_between(self, port: int, other: int) -> int:
        return int(self._planned_hops[self._homes[port]][self._homes[other]])

    def standby_of(self, port: int) -> int:
        """Return the port whose link a host's NIC should use now.

        As in a bond, that of a failed link takes another of its host that leads to the same fabric.
        """
        ports, count = self.ports_of[self.nodes[port]], len(self.switches)
        usable = (e for e in (port, *ports) if self._hops_between(port, e) < count)
        return next((each for each in usable if not self.ports.is_down[each]), port)

    def run(self, until_ps: int) -> None:
        """Advance the time. It returns earlier at the last flow's end, and before a storm."""
        kernels.run(self.address, until_ps)

    @property
    def now_ps(self) -> int:
        """The network's time."""
        return int(self.record.now)

    @property
    def next_timer_ps(self) -> int:
        """The time of the next event, or ``NEVER``."""
        return int(self._timers[1])

    def name(self, port: int) -> str:
        """Return a port's name: its node, and the node at the other end."""
        return f"{self.nodes[port]}>{self.nodes[self.ports.peer[port]]}"

    def ports_between(self, a: str, b: str) -> list[int]:
        """Return both ends of the cables between two nodes."""
        pairs = enumerate(zip(self.nodes, self.ports.peer.tolist(), strict=True))
        return [port for port, (own, peer) in pairs if {own, self.nodes[peer]} == {a, b}]

    def settled_queues(self) -> Any:
        """Return a copy of all queues whose durations include the running pauses."""
        queues, now = self.queues.copy(), self.now_ps
        queues.rx_pause_ps += np.maximum(now - queues.paused_from, 0) * (queues.paused_until != 0)
        is_pausing = self.ports.pausing[:, None] >> np.arange(PRIORITIES) & 1
        queues.tx_pause_ps += (now - queues.pausing_from) * is_pausing
        return queues

    def counters(self) -> dict[str, dict[str, int]]:
        """Return each port's counters that are not 0, under the names of mlx5 and SONiC."""
        found: dict[str, dict[str, int]] = defaultdict(dict)
        queues = self.settled_queues()
        for first, own, names in (
            (0, queues[: self.host_count], NIC_COUNTERS),
            (self.host_count, queues[self.host_count :], SWITCH_COUNTERS),
        ):
            for name, field in names.items():
                values = own[field] // (PS_PER_US if field.endswith("_ps") else 1)
                for port, priority in np.argwhere(values).tolist():
                    counters, key = found[self.name(first + port)], name.format(priority)
                    counters[key] = counters.get(key, 0) + int(values[port, priority])
        for port in np.flatnonzero(self.ports.lost_frames).tolist():
            name = "link_lost_frames" if port < self.host_count else "SAI_PORT_STAT_IF_IN_DISCARDS"
            found[self.name(port)][name] = int(self.ports.lost_frames[port])
        return dict(found)

    def totals(self) -> dict[str, int]:
        """Return the sums over all ports, and the longest queue of a switch."""
        queues, own = self.queues, self.queues[self.host_count :]
        drops = queues.refused_frames.sum() + own.dropped_frames.sum()
        return {
            "drops": int(drops + self.ports.lost_frames.sum()),
            "xoffs": int(queues.tx_xoffs.sum()),
            "marks": int(own.marked_frames.sum()),
            "storms": int(own.storms.sum()),
            "peak_queue_bytes": int(own.peak_bytes.max()),
        }

    def paused_cycle(self) -> list[int]:
        """Return ports of which each is paused for the frames that wait at the next; or none."""
        for priority in sorted(self.settings.lossless):
            is_paused = self.ports.paused >> priority & 1
            waits: dict[int, set[int]] = {}
            for port in np.flatnonzero(is_paused[self.host_count :]) + self.host_count:
                senders = self.ports.peer[[*set(self._ingresses(int(port), priority))]]
                waits[int(port)] = {each for each in senders.tolist() if is_paused[each]}
            try:
                TopologicalSorter(waits).prepare()
            except CycleError as error:
                return list(error.args[1][:-1])
        return []

    def _ingresses(self, port: int, priority: int) -> Iterator[int]:
        number, packets = self.queues.head[port, priority], self._packets.view(np.ndarray)
        while number:
            yield int(packets["ingress"][number])
            number = packets["next"][number]
