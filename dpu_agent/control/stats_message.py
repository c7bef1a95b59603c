"""Build the GetStats response within gRPC's size limit."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import asdict

from dpu_agent.base.interface import AgentStats, NamespaceStats, NamespaceTraffic
from kvlane.base.system.release import installed_release
from kvlane.control import convert
from kvlane.control.v1 import control_pb2
from kvlane.limits import MAX_TENANT_ENTRIES

MAX_NAMESPACE_LIST_BYTES = 3 << 20
"""gRPC clients take messages of 4 MiB; the rest is for counters, which are some kilobytes."""
_ENTRY_BYTES = 6
"""The most bytes of tag and length in front of a list entry."""


def stats_message(stats: AgentStats, boot_id: bytes, device: str) -> control_pb2.GetStatsResponse:
    """A snapshot as the answer to GetStats."""
    namespaces = _as_many_as_fit(map(_namespace_message, stats.namespaces))
    return control_pb2.GetStatsResponse(
        boot_id=boot_id,
        uptime_ms=stats.uptime_ms,
        sessions=stats.sessions,
        max_sessions=stats.max_sessions,
        draining=stats.draining,
        store=control_pb2.StoreStats(**asdict(stats.store)),
        namespaces=namespaces,
        commands=stats.commands,
        device_counters=stats.device_counters,
        device=device,
        conditions=stats.conditions,
        is_starting=bool(stats.starting),
        members=stats.members,
        away_members=stats.away_members,
        conversations=stats.conversations,
        trouble_counters=stats.trouble_counters,
        tenants=[
            control_pb2.TenantStats(**asdict(each)) for each in stats.tenants[:MAX_TENANT_ENTRIES]
        ],
        transports=[control_pb2.TransportUse(**each._asdict()) for each in stats.transports],
        hosts=[control_pb2.HostSessions(**each._asdict()) for each in stats.hosts],
        kvlane_version=installed_release(),
        namespaces_left_out=len(stats.namespaces) - len(namespaces),
        traffic=_traffic_message(stats.traffic),
        hit_curve=stats.hit_curve if stats.hit_curve.capacity_bytes else None,
    )


def _namespace_message(stats: NamespaceStats) -> control_pb2.NamespaceStats:
    return control_pb2.NamespaceStats(
        namespace=convert.namespace_message(stats.namespace),
        sessions=stats.sessions,
        traffic=_traffic_message(stats.traffic),
    )


def _traffic_message(traffic: NamespaceTraffic | None) -> control_pb2.NamespaceTraffic | None:
    return None if traffic is None else control_pb2.NamespaceTraffic(**asdict(traffic))


def _as_many_as_fit(
    messages: Iterable[control_pb2.NamespaceStats],
) -> list[control_pb2.NamespaceStats]:
    """Keep the namespaces that fit, in order. Prefer sessions, then traffic, then recent use."""
    numbered = list(enumerate(messages))
    room = MAX_NAMESPACE_LIST_BYTES
    chosen = []
    for number, message in sorted(numbered, key=_weight, reverse=True):
        size = message.ByteSize() + _ENTRY_BYTES
        if size <= room:
            room -= size
            chosen.append((number, message))
    return [message for _, message in sorted(chosen, key=lambda entry: entry[0])]


def _weight(entry: tuple[int, control_pb2.NamespaceStats]) -> tuple[bool, bool, int]:
    number, message = entry
    return message.sessions > 0, message.HasField("traffic"), number
