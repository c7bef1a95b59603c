"""The rule by which a hold outlasts the side or the copy of a conversation that has it.

A hold makes no version, so the side that wins may lack it. Each record therefore lists the leases
that it has seen. One that it has seen and lacks was released; any other one it takes over.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b
from typing import NamedTuple

from dpu_agent.conversations.ancestry import has_ended
from kvlane.control.v1.conversations_pb2 import ConversationRecord

_KEPT_ENDED = 32
"""A copy that has missed more changes may bring a released hold back, until its time is up."""


class Lease(NamedTuple):
    """A lease as of its last renewal. The stamp tells renewals apart that have the same end."""

    end_ms: int = 0
    stamp: int = 0


def leases_of(record: ConversationRecord) -> dict[str, Lease]:
    """Return a record's leases by their names."""
    ends = sorted(record.facts.leases.items())
    return {name: Lease(end_ms, record.lease_stamps.get(name, 0)) for name, end_ms in ends}


def unseen_leases(record: ConversationRecord, other: ConversationRecord) -> dict[str, Lease]:
    """Return the running leases that a record must take over from another.

    Earlier releases list no leases, so theirs cannot be told from released ones.
    """
    if has_ended(record, other):
        return {}
    unseen = {*other.seen_leases} - {*record.seen_leases}
    own, taken = leases_of(record), {}
    for name, theirs in leases_of(other).items():
        if _digest(name, theirs) in unseen and theirs.end_ms > record.facts.used_ms:
            ours = own.get(name, Lease())
            merged = Lease(max(ours.end_ms, theirs.end_ms), max(ours.stamp, theirs.stamp))
            if merged != ours:
                taken[name] = merged
    return taken


def set_leases(record: ConversationRecord, leases: Mapping[str, Lease]) -> None:
    """Replace a record's leases, and list them as seen."""
    running = sorted(_digest(name, lease) for name, lease in leases.items())
    ended = [each for each in record.seen_leases if each not in running]
    record.seen_leases[:] = *ended[-_KEPT_ENDED:], *running
    record.facts.leases.clear()
    record.lease_stamps.clear()
    for name, lease in leases.items():
        record.facts.leases[name] = lease.end_ms
        record.lease_stamps[name] = lease.stamp


def _digest(name: str, lease: Lease) -> int:
    text = f"{lease.end_ms} {lease.stamp} {name}"
    return int.from_bytes(blake2b(text.encode(), digest_size=8).digest(), "little")
