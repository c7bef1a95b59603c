"""Plays a scenario in virtual time, and works out its figures."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Sequence
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np

from emulator.fabric.simulation import Simulation
from emulator.fabric.state import NEVER, PS_PER_MS, PS_PER_US
from kvlane.errors import CapacityError
from kvlane.limits import MAX_FABRIC_PACKETS
from kvlane.transport.verbs.enums import WrOpcode
from kvlane_tools.fabric.paths import FlowPaths
from kvlane_tools.fabric.scenario import FabricScenario

CAPTURED_FRAMES = 10_000
_MOST_SAMPLES, _FIRST_STEP_PS, _MOST_SEARCHES = 1024, 10 * PS_PER_US, 64
_REROUTE = 0


class Sample(NamedTuple):
    """The state at one time. Queues are those of switches."""

    at_ps: int
    queue_bytes: int
    """The longest queue."""
    paused_ports: int
    delivered_bytes: int
    peak_queue_bytes: int
    """The longest queue since the sample before."""


class FabricRun:
    """One run of a scenario. ``captured`` are ports whose incoming frames are kept."""

    def __init__(self, scenario: FabricScenario, captured: Sequence[int] = ()) -> None:
        self.scenario, self.network = scenario, scenario.network
        self.flows = scenario.flows.records()
        self.simulation = Simulation(self.network, scenario.nic, self.flows, scenario.flows.rng)
        self.simulation.capture([*captured], CAPTURED_FRAMES * bool(captured))
        for host, rate_bps in scenario.receive_bps.items():
            self.network.ports.receive_bps[host] = rate_bps
        self.samples: list[Sample] = []
        self.first_start_ps = int(self.flows.start[self.flows.start >= 0].min())
        self.cycle: list[int] = []
        """The ports of the first deadlock."""
        self._step_ps = _FIRST_STEP_PS
        self.network.run(-1)  # this compiles
        began_s = time.process_time()
        self._play()
        self.processor_s = time.process_time() - began_s

    def _changes(self) -> deque[tuple[int, int, list[int]]]:
        """Return time, step of ``is_down`` and ports, in order."""
        changes = []
        for each in self.scenario.failures:
            ports = self.network.ports_between(each.a, each.b)
            for at_us, step in [(each.at_us, 1), (each.at_us + each.for_us, -1)][
                : 1 + bool(each.for_us)
            ]:
                changes.append((at_us * PS_PER_US, step, ports))
                changes.append(((at_us + each.reroute_us) * PS_PER_US, _REROUTE, []))
        return deque(sorted(changes, key=lambda change: change[0]))

    def _play(self) -> None:
        network, changes, searches = self.network, self._changes(), 0
        sample_ps = self.first_start_ps
        net, limit_ps = network.record, self.scenario.run.limit_ms * PS_PER_MS
        while not self.simulation.has_ended and network.now_ps < limit_ps:
            while changes and changes[0][0] <= network.now_ps:
                _, step, ports = changes.popleft()
                network.ports.is_down[ports] += step
                if step == _REROUTE:
                    network.route()
                    self.simulation.attach_nics()
            if network.now_ps >= sample_ps:
                sample_ps = self._sample()
            self.simulation.run(min(sample_ps, limit_ps, changes[0][0] if changes else NEVER))
            if net.lacks_packets:
                raise CapacityError(
                    f"more than {MAX_FABRIC_PACKETS:,} frames are under way; make the buffers, the "
                    f"delays or nic.window_bytes smaller"
                )
            if net.must_return and not self.cycle and (searches := searches + 1) <= _MOST_SEARCHES:
                self.cycle = network.paused_cycle()
            if network.next_timer_ps == NEVER and net.started == net.start_count:
                break
        self._sample()

    def _sample(self) -> int:
        """Note the state, and return the time of the next sample."""
        network = self.network
        queued = network.queues.view(np.ndarray)["queued_bytes"][network.host_count :]
        paused = np.count_nonzero(network.ports.view(np.ndarray)["paused"])
        net, longest = network.record, int(queued.max())
        facts = int(paused), int(net.delivered_bytes), int(net.peak_queue_bytes)
        self.samples.append(Sample(network.now_ps, longest, *facts))
        net.peak_queue_bytes = longest
        if len(self.samples) > _MOST_SAMPLES:
            self._thin_out()
        return network.now_ps + self._step_ps

    def _thin_out(self) -> None:
        """Keep every second sample, with the peak of the one before it."""
        first, *rest = self.samples
        self.samples, self._step_ps = [first], 2 * self._step_ps
        for dropped, kept in zip(rest[::2], rest[1::2], strict=True):
            peak = max(dropped.peak_queue_bytes, kept.peak_queue_bytes)
            self.samples.append(kept._replace(peak_queue_bytes=peak))

    @cached_property
    def paths(self) -> FlowPaths:
        """The paths of all flows."""
        return FlowPaths(self.simulation, self.scenario.nic.mtu_bytes)

    @property
    def is_done(self) -> Any:
        """For each flow, whether it has completed."""
        return (self.flows.end != 0) & (self.flows.status == 0)

    @cached_property
    def is_own_write(self) -> Any:
        """For each flow, whether it is a WRITE that no other has started."""
        starts = np.array([row["start"] for row in self.scenario.flows.rows])
        return (starts >= 0) & (self.flows.opcode == WrOpcode.RDMA_WRITE)

    def flow_times_ms(self) -> Any:
        """Return the completion time of each such WRITE that has completed."""
        return (self.flows.end - self.flows.start)[self.is_own_write & self.is_done] / PS_PER_MS

    def slowdowns(self) -> Any:
        """Return for each of these its time, divided by its time in an idle network."""
        ideal_ms = self.paths.ideal_ps[self.is_own_write & self.is_done] / PS_PER_MS
        return self.flow_times_ms() / ideal_ms

    def retrieve_times_ms(self) -> Any:
        """Return the time until each RETRIEVE has its last answer, or else until the end."""
        flows, is_done, times = self.flows.view(np.ndarray), self.is_done, []
        for capsules in self.scenario.flows.retrieves:
            answers = flows["first_next"][capsules] + flows["next_count"][capsules] - 1
            end = flows["end"][answers].max() if is_done[answers].all() else self.network.now_ps
            if end > (start := flows["start"][capsules[0]]):
                times.append(end - start)
        return np.array(times) / PS_PER_MS

    def figures(self) -> dict[str, float]:
        """Return the figures that apply to the scenario's traffic."""
        nics = self.simulation.nic_counters()
        found: dict[str, float] = {"flows": len(self.flows)}
        found |= {"incomplete_flows": int((~self.is_done).sum())}
        found |= {"end_ms": self.network.now_ps / PS_PER_MS}
        for name, times in ("flow", self.flow_times_ms()), ("retrieve", self.retrieve_times_ms()):
            if len(times):
                median, p99 = np.percentile(times, [50, 99])
                own = {"mean": times.mean(), "median": median, "p99": p99, "longest": times.max()}
                found |= {f"{name}_{key}_ms": float(value) for key, value in own.items()}
        if len(rates := 1 / self.flow_times_ms()):
            rates *= self.flows.length[self.is_own_write & self.is_done]
            found["jain_index"] = float(rates.sum() ** 2 / (len(rates) * (rates**2).sum()))
            median, p99 = np.percentile(self.slowdowns(), [50, 99])
            found |= {"slowdown_median": float(median), "slowdown_p99": float(p99)}
            first_ps = self.flows.end[self.is_own_write & self.is_done].min()
            half_ps = (self.first_start_ps + first_ps) / 2
            late = [each.queue_bytes for each in self.samples if half_ps <= each.at_ps <= first_ps]
            found["settled_queue_bytes"] = int(np.mean(late or [0]))
        found |= self.network.totals() | {"cnps": nics["np_cnp_sent"]}
        repeated = nics["retransmitted_packets"], nics["local_ack_timeout_err"]
        return found | dict(zip(("retransmitted_packets", "timeouts"), repeated, strict=True))
