"""The rule by which a hold outlasts the side or the copy of a conversation that has it.

A hold makes no version, so the side that wins may lack it. Each record therefore lists the leases
that it has seen. One that it has seen and lacks was released; any other one it takes over.
"""

from __future__ import annotations

from collections.abc import Mapping
from hashlib import blake2b

from dpu_agent.features.conversations.order import has_ended
from kvlane.control.v1.conversations_pb2 import ConversationRecord

_KEPT_ENDED = 32
"""A copy that has missed more changes may bring a released hold back, until its time is up."""


def unseen_leases(record: ConversationRecord, other: ConversationRecord) -> dict[str, int]:
    """Return the ends of the running leases that a record must take over from another.

    Earlier releases list no leases, so theirs cannot be told from released ones.
    """
    if has_ended(record, other):
        return {}
    unseen, facts = {*other.seen_leases} - {*record.seen_leases}, record.facts
    return {
        name: end_ms
        for name, end_ms in sorted(other.facts.leases.items())
        if _digest(name, end_ms) in unseen
        and end_ms > max(facts.leases.get(name, 0), facts.used_ms)
    }


def set_leases(record: ConversationRecord, leases: Mapping[str, int]) -> None:
    """Replace a record's leases, and list them as seen."""
    running = sorted(_digest(name, end_ms) for name, end_ms in leases.items())
    ended = [each for each in record.seen_leases if each not in running]
    record.seen_leases[:] = *ended[-_KEPT_ENDED:], *running
    record.facts.leases.clear()
    record.facts.leases.update(leases)


def _digest(name: str, end_ms: int) -> int:
    return int.from_bytes(blake2b(f"{end_ms} {name}".encode(), digest_size=8).digest(), "little")
