"""The kinds of traffic in a scenario, and the table of flows that they make."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from random import Random

from emulator.fabric.state import FLOW, PS_PER_NS, PS_PER_S, PS_PER_US
from kvlane.errors import ConfigError
from kvlane.limits import MAX_FABRIC_BYTES, MAX_FABRIC_CONNECTIONS, MAX_FLOW_BYTES, MAX_FLOWS
from kvlane.settings.config import BYTES, setting
from kvlane.trace.request import Request
from kvlane.verbs.enums import WrOpcode
from kvlane.verbs.records import RecordArray, new_records
from kvlane_tools.fabric.topologies import require_at_most

_OF_THE_NIC = -1
_JITTER_PS = 10 * PS_PER_NS
"""Flows begin up to so much later, so that no port always wins a tie."""
_CAPSULE_BYTES, _KEY_BYTES, _STATUS_BYTES = 64, 56, 16
_MOST_QPS = 4000


class FlowTable:
    """Collects flows, and refuses too many."""

    def __init__(self, hosts: Sequence[str], dscp: int, rng: Random) -> None:
        self.hosts, self.dscp, self.rng = hosts, dscp, rng
        self._numbers = {name: number for number, name in enumerate(hosts)}
        self.rows: list[dict[str, int]] = []
        self.retrieves: list[list[int]] = []
        """The capsules of each RETRIEVE of a trace."""
        self._bytes, self._connections, self._qps = 0, 0, Counter[int]()

    def host(self, key: str, name: str) -> int:
        """Return the number of the host that a setting names."""
        if name not in self._numbers:
            known = f"{self.hosts[0]} to {self.hosts[-1]}"
            raise ConfigError(f"{key}: there is no host {name[:40]!r}; name one of {known}")
        return self._numbers[name]

    def connect(self, host: int, peer: int) -> int:
        """Return the number of a new pair of queue pairs."""
        if host == peer:
            raise ConfigError(f"host {self.hosts[host]} would send to itself; name another")
        self._connections += 1
        self._qps.update((host, peer))
        busiest = max(self._qps[host], self._qps[peer])
        require_at_most(self._connections, MAX_FABRIC_CONNECTIONS, "connections")
        require_at_most(busiest, _MOST_QPS, "connections at one host")
        return self._connections

    def add(self, host: int, peer: int, qp: int, opcode: int, length: int, **more: int) -> int:
        """Add a flow that another one starts, unless it has ``start``; return its number."""
        self._bytes += length
        require_at_most(len(self.rows) + 1, MAX_FLOWS, "flows")
        require_at_most(self._bytes, MAX_FABRIC_BYTES, "bytes in all flows")
        require_at_most(length, MAX_FLOW_BYTES, "bytes in one flow")
        own = {"host": host, "peer": peer, "qp": qp, "opcode": opcode, "length": length}
        self.rows.append({"start": -1, "dscp": self.dscp, **own, **more})
        return len(self.rows) - 1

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
            start = self.start_us * PS_PER_US + table.rng.randrange(_JITTER_PS)
            path = host, peer, table.connect(host, peer)
            table.add(*path, WrOpcode.RDMA_WRITE, self.flow_bytes, start=start, dscp=dscp)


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
class KvTraffic:
    """The requests of --trace, or of the synthetic chat, between hosts and agents."""

    agents: int = setting(1, "Number of agents, which are the last hosts.", minimum=1)
    requests: int = setting(1000, "Requests to take.", minimum=1, maximum=MAX_FLOWS)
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

    def add_to(self, table: FlowTable, requests: Sequence[Request], rate_bps: int) -> None:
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
        span_ps = 8 * blocks * self.block_bytes * PS_PER_S / (self.agents * rate_bps * self.load)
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


TRAFFIC: dict[str, type[OneFlow | Incast | Permutation | KvTraffic]] = {
    "flow": OneFlow,
    "incast": Incast,
    "permutation": Permutation,
    "kv_cache": KvTraffic,
}
