"""The kinds of traffic in a scenario, and the table of flows that they make."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from random import Random

import numpy as np

from emulator.fabric.network import FabricNetwork
from emulator.fabric.settings import SwitchSettings
from emulator.fabric.state import FLOW, PS_PER_MS, PS_PER_NS, PS_PER_S, PS_PER_US
from emulator.wire.frames import DSCPS
from kvlane.base.settings.config import BYTES, setting
from kvlane.errors import ConfigError
from kvlane.limits import MAX_FABRIC_BYTES, MAX_FABRIC_FLOWS, MAX_FLOW_BYTES
from kvlane.trace.request import Request
from kvlane.transport.verbs.enums import WrOpcode
from kvlane.transport.verbs.records import RecordArray, new_records
from kvlane_tools.fabric.ns3_files import FabricFileError, read_flows, read_sizes
from kvlane_tools.fabric.topologies import Topology, require_at_most

_OF_THE_NIC = -1
_JITTER_PS = 10 * PS_PER_NS
"""Flows begin up to so much later, so that no port always wins a tie."""
_CAPSULE_BYTES, _KEY_BYTES, _STATUS_BYTES = 64, 56, 16


class FlowTable:
    """Collects flows, and refuses too many."""

    def __init__(self, topology: Topology, switch: SwitchSettings, dscp: int, rng: Random) -> None:
        self.hosts, self.rates_bps = topology.hosts, topology.host_rates_bps()
        self.switch, self.dscp, self.rng = switch, dscp, rng
        self._numbers = {name: number for number, name in enumerate(self.hosts)}
        self.rows: list[dict[str, int]] = []
        """``host`` and ``peer`` are positions in ``hosts``, and after ``choose_ports`` ports."""
        self.retrieves: list[list[int]] = []
        """The capsules of each RETRIEVE of a trace."""
        self.notes, self.files = list(topology.notes), list(topology.files)
        self._bytes = self._connections = 0

    def host(self, key: str, name: str) -> int:
        """Return the number of the host that a setting names."""
        if name not in self._numbers:
            known = f"{self.hosts[0]} to {self.hosts[-1]}"
            raise ConfigError(f"{key}: there is no host {name[:40]!r}; name one of {known}")
        return self._numbers[name]

    def use(self, file: str, folder: Path) -> Path:
        """Note and return the path of a file with traffic."""
        if not file:
            raise ConfigError("file is missing; write file: PATH")
        self.files.append(folder / file)
        return self.files[-1]

    def connect(self, host: int, peer: int) -> int:
        """Return the number of a new pair of queue pairs."""
        if host == peer:
            raise ConfigError(f"host {self.hosts[host]} would send to itself; name another")
        self._connections += 1
        return self._connections

    def add(self, host: int, peer: int, qp: int, opcode: int, length: int, **more: int) -> int:
        """Add a flow that another one starts, unless it has ``start``; return its number."""
        self._bytes += length
        require_at_most(len(self.rows) + 1, MAX_FABRIC_FLOWS, "flows")
        require_at_most(self._bytes, MAX_FABRIC_BYTES, "bytes in all flows")
        require_at_most(length, MAX_FLOW_BYTES, "bytes in one flow")
        own = {"host": host, "peer": peer, "qp": qp, "opcode": opcode, "length": length}
        self.rows.append({"start": -1, "dscp": self.dscp, **own, **more})
        return len(self.rows) - 1

    def write(self, host: int, peer: int, nbytes: int, start_ps: int, dscp: int) -> None:
        """Add one WRITE on a connection of its own."""
        start_ps += self.rng.randrange(_JITTER_PS)
        path = host, peer, self.connect(host, peer)
        self.add(*path, WrOpcode.RDMA_WRITE, nbytes, start=start_ps, dscp=dscp)

    def choose_ports(self, network: FabricNetwork) -> None:
        """Give each connection one of the nearest pairs of its hosts' ports, at random."""
        nearest, chosen = cache(network.nearest_ports), dict[int, dict[int, int]]()
        for row in self.rows:
            hosts = row["host"], row["peer"]
            if row["qp"] not in chosen:
                names = [self.hosts[each] for each in hosts]
                if not (pairs := nearest(*names)):
                    ends = " and ".join(names)
                    notes = "".join(f" ({note})" for note in self.notes)
                    raise ConfigError(
                        f"no path joins {ends}, which have traffic{notes}; add a link"
                    )
                ports = self.rng.choice(pairs) if pairs[1:] else pairs[0]
                chosen[row["qp"]] = dict(zip(hosts, ports, strict=True))
            row["host"], row["peer"] = map(chosen[row["qp"]].__getitem__, hosts)

    def records(self) -> RecordArray:
        """Return the flows as ``FLOW`` records."""
        flows = new_records(FLOW, len(self.rows))
        for name in FLOW.names or ():
            flows[name] = [row.get(name, 0) for row in self.rows]
        return flows


@dataclass(frozen=True, slots=True, kw_only=True)
class Writes:
    """Each flow is one WRITE on a connection of its own."""

    flow_bytes: int = setting(
        16 << 20, "Size of each flow.", unit=BYTES, minimum=1, maximum=MAX_FLOW_BYTES
    )
    start_us: int = setting(0, "Their start.", unit="microseconds", minimum=0, maximum=10**9)
    dscp: int = setting(_OF_THE_NIC, "Their DSCP; -1 takes nic.dscp.", minimum=-1, maximum=63)

    def write(self, table: FlowTable, pairs: Iterable[tuple[int, int]]) -> None:
        """Add a flow from each host to its peer."""
        dscp = table.dscp if self.dscp == _OF_THE_NIC else self.dscp
        for host, peer in pairs:
            table.write(host, peer, self.flow_bytes, self.start_us * PS_PER_US, dscp)


@dataclass(frozen=True, slots=True, kw_only=True)
class OneFlow(Writes):
    """One host writes to another."""

    source: str = setting("", "The sender.")
    target: str = setting("", "The receiver.")

    def add_to(self, table: FlowTable) -> None:
        """Add the flow."""
        self.write(table, [(table.host("source", self.source), table.host("target", self.target))])


@dataclass(frozen=True, slots=True, kw_only=True)
class Incast(Writes):
    """Many hosts write to one."""

    sources: tuple[str, ...] = setting((), "The senders; empty means all other hosts.")
    target: str = setting("", "The receiver; empty means the last host.")

    def add_to(self, table: FlowTable) -> None:
        """Add the flows."""
        target = table.host("target", self.target or table.hosts[-1])
        named = [table.host("sources", name) for name in self.sources]
        others = (host for host in range(len(table.hosts)) if host != target)
        self.write(table, ((host, target) for host in named or others))


@dataclass(frozen=True, slots=True, kw_only=True)
class Permutation(Writes):
    """Each host writes to one other, and receives from one."""

    shift: int = setting(0, "Host i writes to i + shift; 0 draws a random cycle.", minimum=0)

    def add_to(self, table: FlowTable) -> None:
        """Add the flows."""
        order, shift = list(range(len(table.hosts))), (self.shift or 1) % len(table.hosts)
        if not shift:
            raise ConfigError(
                f"shift: with {len(order)} hosts each would send to itself; change it"
            )
        if not self.shift:
            table.rng.shuffle(order)
        self.write(table, zip(order, order[shift:] + order[:shift], strict=True))


@dataclass(frozen=True, slots=True, kw_only=True)
class FlowFile:
    """The flows of a file of HPCC or SimAI. Node 7 is h7, or among other names the eighth host."""

    file: str = setting("", "Its path, from the scenario's folder.")

    def add_to(self, table: FlowTable, folder: Path) -> None:
        """Add the flows, each with a DSCP of its priority."""
        flows, notes = read_flows(path := table.use(self.file, folder))
        table.notes += notes
        hosts = {at: at for at in range(len(table.hosts))}
        if all(re.fullmatch("h[0-9]+", name) for name in table.hosts):
            hosts = {int(name[1:]): at for at, name in enumerate(table.hosts)}
        priority_of = table.switch.priority_of
        dscps = {priority_of[dscp]: dscp for dscp in [*reversed(range(DSCPS)), table.dscp]}
        for flow in flows:
            try:
                if unknown := {flow.source, flow.target} - hosts.keys():
                    raise ConfigError(f"node {min(unknown)} is no host with a link; name another")
                if flow.priority not in dscps:
                    raise ConfigError(
                        f"no DSCP has the priority {flow.priority}; add one to dscp_map"
                    )
                ends = hosts[flow.source], hosts[flow.target]
                table.write(*ends, flow.nbytes, flow.start_ps, dscps[flow.priority])
            except ConfigError as error:
                raise FabricFileError(f"{path}: line {flow.line}: {error}") from error
        if all(flow.priority != priority_of[table.dscp] for flow in flows):
            table.notes.append(
                f"{path}: nic.dscp {table.dscp} is not used, because it has the priority "
                f"{priority_of[table.dscp]}, and the file gives its flows others"
            )


@dataclass(frozen=True, slots=True, kw_only=True)
class Poisson:
    """Each host starts flows to random others at random times, as with HPCC's traffic_gen."""

    file: str = setting("", "The distribution of their sizes, from the scenario's folder.")
    load: float = setting(0.3, "Mean load of each host's links.", minimum=0.0001, maximum=10)
    duration_ms: float = setting(
        10.0, "Time in which flows start.", unit="milliseconds", minimum=0.001, maximum=10**6
    )

    def add_to(self, table: FlowTable, folder: Path) -> None:
        """Add the flows. Sizes between two points of the distribution are equally likely."""
        points = read_sizes(table.use(self.file, folder))
        sizes, shares = np.array([(points[0][0], 0), *points]).T
        mean_bytes = max(float(np.diff(shares) @ (sizes[1:] + sizes[:-1]) / 2), 1)
        rng, count = table.rng, len(table.hosts)
        for host, rate_bps in enumerate(table.rates_bps):
            flows_per_ps = self.load * rate_bps / (8 * mean_bytes * PS_PER_S)
            start_ps = 0.0
            while (
                start_ps := start_ps + rng.expovariate(flows_per_ps)
            ) < self.duration_ms * PS_PER_MS:
                nbytes = max(round(float(np.interp(rng.random(), shares, sizes))), 1)
                peer = (host + rng.randrange(1, count)) % count
                table.write(host, peer, nbytes, round(start_ps), table.dscp)


@dataclass(frozen=True, slots=True, kw_only=True)
class KvTraffic:
    """The requests of --trace, or of the synthetic chat, between hosts and agents."""

    agents: int = setting(1, "Number of agents, which are the last hosts.", minimum=1)
    requests: int = setting(1000, "Requests to take.", minimum=1, maximum=MAX_FABRIC_FLOWS)
    block_bytes: int = setting(
        256 << 10, "Size of a block.", unit=BYTES, minimum=1, maximum=MAX_FLOW_BYTES
    )
    load: float = setting(
        0.5,
        "The trace is played so fast that the agents' links are this busy, in their busier "
        "direction and on average.",
        minimum=0.001,
        maximum=10,
    )

    def add_to(self, table: FlowTable, requests: Sequence[Request]) -> None:
        """Add a RETRIEVE of each request's known prefix, and a STORE of the rest."""
        if (hosts := len(table.hosts) - self.agents) < 1:
            raise ConfigError(f"agents: {self.agents} leave no host; have fewer, or more hosts")
        seen, parts = set[int](), []
        for ids in (request.block_ids for request in requests):
            known = next((at for at, block in enumerate(ids) if block not in seen), len(ids))
            parts.append((ids[:known], ids[known:]))
            seen.update(ids)
        if not seen:
            raise ConfigError("the trace has no blocks; name another")
        blocks = max(sum(len(part[side]) for part in parts) for side in (0, 1))
        rate_bps = sum(table.rates_bps[hosts:])
        span_ps = 8 * blocks * self.block_bytes * PS_PER_S / (rate_bps * self.load)
        times = [request.timestamp_ms for request in requests]
        if (first := min(times)) == (last := max(times)):
            times, first, last = list(range(len(times))), 0, len(times)
        qps: dict[tuple[int, int], int] = {}
        for at, (retrieved, stored) in zip(times, parts, strict=True):
            start = int(min(span_ps * (at - first) / (last - first), 1 << 60))
            host, capsules = table.rng.randrange(hosts), []
            for ids, is_store in ((retrieved, False), (stored, True)):
                for agent, count in Counter(hosts + block % self.agents for block in ids).items():
                    if (host, agent) not in qps:
                        qps[host, agent] = table.connect(host, agent)
                    path = host, agent, qps[host, agent]
                    capsules += [self._command(table, path, count, start, is_store)][is_store:]
            table.retrieves += [capsules] * bool(capsules)

    def _command(
        self, table: FlowTable, path: tuple[int, int, int], count: int, start: int, is_store: bool
    ) -> int:
        """The agent reads each block of a STORE; for a RETRIEVE it writes them, and answers."""
        back, size = (path[1], path[0], path[2]), _CAPSULE_BYTES + count * _KEY_BYTES
        follow = {"first_next": len(table.rows) + 1, "next_count": count + (not is_store)}
        capsule = table.add(*path, WrOpcode.SEND, size, start=start, **follow)
        for _ in range(count):
            opcode = WrOpcode.RDMA_READ if is_store else WrOpcode.RDMA_WRITE
            table.add(*back, opcode, self.block_bytes)
        if not is_store:
            table.add(*back, WrOpcode.SEND, _CAPSULE_BYTES + count * _STATUS_BYTES)
        return capsule


TRAFFIC: dict[str, type[OneFlow | Incast | Permutation | FlowFile | Poisson | KvTraffic]] = {
    "flow": OneFlow,
    "incast": Incast,
    "permutation": Permutation,
    "flows": FlowFile,
    "poisson": Poisson,
    "kv_cache": KvTraffic,
}
