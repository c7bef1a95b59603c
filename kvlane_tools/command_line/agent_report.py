"""An agent's capabilities and counters, as tables and as JSON for ``kvlane status``."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from google.protobuf.message import Message
from rich.table import Table

from dpu_agent.base.hit_rate import REPLAY, hit_rate_of, lacked_keys
from dpu_agent.base.report.tenants import settings_text
from dpu_agent.base.report.trouble import mended_among, trouble_among
from dpu_agent.base.report.units import bytes_text
from host_driver.control import AgentCapabilities
from kvlane.control.v1 import control_pb2
from kvlane_tools.report.terminal import cell, pairs_table

Value = str | int | bool | list[str]

_LABELS = {
    "version": "version of the control API",
    "hits": "hits of RETRIEVE",
    "misses": "misses of RETRIEVE",
}
_RATES = "gb_per_s", "in_flight", "offload_cores"
_DESCRIPTOR_FIELDS = ("name", "model", "kv_dtype", "block_bytes")
_TRAFFIC_TITLES = {
    "keys_looked_up": "looked up",
    "keys_found": "found",
    "stored_bytes": "stored",
    "retrieved_bytes": "retrieved",
}


@dataclass(frozen=True, slots=True)
class LookupCounts:
    """The number of blocks that hosts lacked, and the number that they retrieved."""

    lacked: int
    retrieved: int

    @classmethod
    def of(cls, traffic: Mapping[str, Value]) -> LookupCounts:
        """Read a ``NamespaceTraffic``. An agent of 0.3.0 sends no ``keys_lacked``."""
        looked_up, found, requested, retrieved, lacked = (
            number(traffic, f"keys_{name}")
            for name in ("looked_up", "found", "requested", "retrieved", "lacked")
        )
        return cls(lacked or lacked_keys(looked_up, found, requested), retrieved)

    def since(self, earlier: LookupCounts) -> LookupCounts:
        """Return the counts of the interval."""
        return LookupCounts(self.lacked - earlier.lacked, self.retrieved - earlier.retrieved)

    @property
    def hit_rate(self) -> float | None:
        """The share that was retrieved; None before the first block."""
        return hit_rate_of(self.retrieved, self.lacked)


@dataclass(frozen=True, slots=True)
class AgentReport:
    """An agent's capabilities and counters, ready to be shown."""

    agent: Mapping[str, Value]
    store: Mapping[str, Value]
    commands: Mapping[str, Value]
    device_counters: Mapping[str, Value]
    namespaces: Sequence[Mapping[str, Value]]
    """Each namespace's descriptor fields, session count and traffic."""
    traffic: Mapping[str, Value]
    """Traffic of all namespaces; the sum of the listed ones where the agent sends no total."""
    conditions: Mapping[str, str] = field(default_factory=dict)
    members: Mapping[str, int] = field(default_factory=dict)
    """The members of the agent's cluster by state; empty without a cluster."""
    tenants: Sequence[Mapping[str, Any]] = ()
    """The fields of each tenant that the agent's settings name."""
    conversations: Mapping[str, int] = field(default_factory=dict)
    trouble_counters: Sequence[str] = ()
    """The counters that the agent declares as trouble. The NIC's are known by their names."""
    transports: Sequence[Mapping[str, Value]] = ()
    """The name, reason and number of sessions of each choice that hosts have made."""
    hosts: Sequence[Mapping[str, Value]] = ()
    """The address, transport and number of sessions of each connected machine."""
    away_members: Sequence[str] = ()
    """The addresses that the condition ``member_away`` names."""
    hit_curve: Mapping[str, Any] = field(default_factory=dict)
    """The fields of the message ``HitCurve``; empty if the agent sends none."""
    is_starting: bool = False

    @classmethod
    def of(
        cls, capabilities: AgentCapabilities, stats: control_pb2.GetStatsResponse
    ) -> AgentReport:
        """Build the report from the control plane's responses."""
        agent: dict[str, Value] = {
            "version": ".".join(map(str, capabilities.version)),
            "kvlane_version": stats.kvlane_version,
            "boot_id": capabilities.boot_id.hex(),
            "device": capabilities.device,
            "transports": [each.name for each in capabilities.transports],
            "uptime_ms": stats.uptime_ms,
            "sessions": stats.sessions,
            "max_sessions": stats.max_sessions,
            "draining": stats.draining,
            "features": sorted(capabilities.features),
            "max_block_bytes": capabilities.max_block_bytes,
            "max_keys_per_capsule": capabilities.max_keys_per_capsule,
            "max_capsule_bytes": capabilities.max_capsule_bytes,
            "max_queue_depth": capabilities.max_queue_depth,
            "namespaces_left_out": stats.namespaces_left_out,
        }
        namespaces = [
            {
                **_fields_of(entry.namespace),
                "sessions": entry.sessions,
                **(_fields_of(entry.traffic) if entry.HasField("traffic") else {}),
            }
            for entry in stats.namespaces
        ]
        return cls(
            agent=agent,
            store=_fields_of(stats.store),
            commands=dict(sorted(stats.commands.items())),
            device_counters=dict(sorted(stats.device_counters.items())),
            namespaces=namespaces,
            traffic=_fields_of(stats.traffic) if stats.HasField("traffic") else _sum(namespaces),
            conditions=dict(sorted(stats.conditions.items())),
            members=dict(sorted(stats.members.items())),
            tenants=[_tenant_fields(each) for each in stats.tenants],
            conversations=dict(sorted(stats.conversations.items())),
            away_members=list(stats.away_members),
            trouble_counters=list(stats.trouble_counters),
            transports=[_fields_of(each) for each in stats.transports],
            hosts=[_fields_of(each) for each in stats.hosts],
            hit_curve=_curve_fields(stats.hit_curve) if stats.HasField("hit_curve") else {},
            is_starting=stats.is_starting,
        )

    @property
    def replays(self) -> dict[str, Value]:
        """The traffic of replays."""
        return _sum([each for each in self.namespaces if str(each["name"]).startswith(REPLAY)])

    @property
    def is_replay(self) -> bool:
        """Whether replays have made all traffic."""
        return any(self.traffic.values()) and self.traffic == self.replays

    @property
    def counted(self) -> Mapping[str, Value]:
        """The traffic without that of replays, unless there is no other."""
        replays = {} if self.is_replay else self.replays
        return {name: number(self.traffic, name) - number(replays, name) for name in self.traffic}

    @property
    def lookups(self) -> LookupCounts:
        """The key counts of that traffic."""
        return LookupCounts.of(self.counted)

    @property
    def trouble(self) -> dict[str, int]:
        """Nonzero counters of errors that were not repaired."""
        return trouble_among({**self.store, **self.device_counters}, self.trouble_counters)

    @property
    def mended(self) -> dict[str, int]:
        """Nonzero counters of lost and retransmitted packets."""
        return mended_among(self.device_counters)

    def tenant_text(self, tenant: Mapping[str, Any]) -> str:
        """Describe a tenant's settings and use."""
        lower = [tier for tier in ("memory", "nvme") if f"{tier}_blocks" in self.device_counters]
        tiers = ["hbm" if "memory" in lower else "memory", *lower]
        sizes = zip(tiers, tenant["used_bytes"], tenant["share_bytes"], strict=False)
        held = [f"{bytes_text(used)} of its {bytes_text(most)} in {at}" for at, used, most in sizes]
        if limit := tenant["most_stored_bytes"]:
            held.append(f"{bytes_text(tenant['stored_bytes'])} of its quota of {bytes_text(limit)}")
        # An agent of an earlier release sends only these settings.
        older = {name: f"{tenant[name]:g}" for name in _RATES if tenant[name]}
        steps = {"pipeline": tenant["pipeline"]} if tenant["pipeline"] else {}
        parts = (
            ", ".join(held),
            settings_text(older | tenant["settings"] | steps),
            moved_text(tenant["traffic"]) if any(tenant["traffic"].values()) else "",
            tenant["refused_commands"] and f"refused commands: {tenant['refused_commands']:,}",
        )
        return "; ".join(filter(None, parts))

    def to_tables(self) -> list[Table]:
        """Return all figures, in one table for each non-empty part."""
        parts: dict[str, Mapping[str, Value]] = {
            "agent": self.agent,
            "conditions": self.conditions,
            "nodes of the cluster": self.members,
            "sessions by host": {
                f"{each['address']} over {each['transport']}".lstrip(): each["sessions"]
                for each in self.hosts
            },
            "tenants": {each["name"]: self.tenant_text(each) for each in self.tenants},
            "store": self.store,
            "conversations": self.conversations,
            "commands": self.commands,
            "device counters": self.device_counters,
        }
        tables = [_two_columns(title, values) for title, values in parts.items() if values]
        if self.namespaces:
            tables += [_descriptors(self.namespaces), _traffic(self.namespaces)]
        return tables

    def to_json(self) -> str:
        """Return all figures as one JSON object."""
        figures = {name: getattr(self, name) for name in self.__slots__}
        del figures["trouble_counters"]
        figures |= {"hit_rate": self.lookups.hit_rate, "is_replay": self.is_replay}
        return json.dumps({**figures, "trouble": self.trouble})


def _fields_of(message: Message) -> dict[str, Value]:
    return {field.name: getattr(message, field.name) for field in message.DESCRIPTOR.fields}


def moved_text(traffic: Mapping[str, Value]) -> str:
    """Say how many bytes hosts have moved each way."""
    ways = "stored", "retrieved"
    return ", ".join(f"{bytes_text(number(traffic, f'{way}_bytes'))} {way}" for way in ways)


def _sum(namespaces: Sequence[Mapping[str, Value]]) -> dict[str, Value]:
    names = control_pb2.NamespaceTraffic.DESCRIPTOR.fields_by_name
    return {name: sum(number(each, name) for each in namespaces) for name in names}


def number(figures: Mapping[str, Value], name: str) -> int:
    """Return a figure, or 0 if the agent does not report it."""
    value = figures.get(name, 0)
    return value if isinstance(value, int) else 0


def _text(value: Value) -> str:
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, list):
        return ", ".join(value) or "none"
    return f"{value:,}" if isinstance(value, int) else value


def _amount(name: str, value: Value | None) -> str:
    """Format a count, or a size with its unit; empty if the agent does not report it."""
    if isinstance(value, int) and name.endswith("_bytes"):
        return bytes_text(value)
    return "" if value is None else _text(value)


def _two_columns(title: str, values: Mapping[str, Value]) -> Table:
    rows = [(_LABELS.get(name, name), _text(value)) for name, value in values.items()]
    return pairs_table(title, rows, title_justify="left")


def _descriptors(namespaces: Sequence[Mapping[str, Value]]) -> Table:
    table = Table(*_DESCRIPTOR_FIELDS, title="namespaces", title_justify="left")
    for namespace in namespaces:
        table.add_row(*(cell(_text(namespace[name])) for name in _DESCRIPTOR_FIELDS))
    return table


def _traffic(namespaces: Sequence[Mapping[str, Value]]) -> Table:
    table = Table("name", title="traffic by namespace", title_justify="left")
    for title in ("sessions", *_TRAFFIC_TITLES.values()):
        table.add_column(title, justify="right", no_wrap=True)
    for namespace in namespaces:
        traffic = (_amount(name, namespace.get(name)) for name in _TRAFFIC_TITLES)
        table.add_row(cell(_text(namespace["name"])), _text(namespace["sessions"]), *traffic)
    return table


def _curve_fields(curve: control_pb2.HitCurve) -> dict[str, Any]:
    return {
        "capacity_bytes": curve.capacity_bytes,
        "hit_rates": dict(sorted(curve.hit_rates.items())),
        "misses": dict(sorted(curve.misses.items())),
    }


_BY_TIER = ("blocks", "share_blocks", "used_bytes", "share_bytes")


def _tenant_fields(tenant: control_pb2.TenantStats) -> dict[str, Any]:
    lists = {name: list(getattr(tenant, name)) for name in _BY_TIER}
    nested = {"settings": dict(tenant.settings), "traffic": _fields_of(tenant.traffic)}
    return {**_fields_of(tenant), **lists, **nested}
