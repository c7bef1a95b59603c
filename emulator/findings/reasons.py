"""The explanation of one mistake, and the kinds of mistakes."""

from __future__ import annotations

from typing import NamedTuple

WAIT = "wait"
"""The kind of a note on a program that makes no progress. It is no finding."""
MISTAKES = {
    "local_key remote_key": "No region has the key.",
    "local_range remote_range": "The range leaves its region or window.",
    "local_access remote_access queue_pair_access": "An access flag is missing.",
    "local_domain remote_domain": "Region and queue pair have different protection domains.",
    "bind remote_window": "A window cannot be bound, invalidated or used.",
    "no_receive short_receive": "A SEND finds no receive, or too short a one.",
    "send_length send_opcode alignment": (
        "The operation does not allow the length, the queue pair's type or the address."
    ),
    "path_mtu read_depth": "The ends differ in `path_mtu`, or allow too few READs and atomics.",
    "no_peer peer_state peer_mismatch peer_psn": (
        "The peer is missing, is not ready, is connected elsewhere, or expects another PSN."
    ),
    "no_answer": "A request times out for another reason, or its peer is in another run.",
    "refused": "A peer outside this run has refused a request.",
    "invalid_request": "A peer's packet breaks the protocol.",
    "lost_memory stale_region": "Registered memory was unmapped.",
    "overrun": "A completion queue was full.",
    "send_queue_full": "A send queue can never take the post, as when no send is signaled.",
    "refused_call": "A call is refused.",
    "memlock": "A registration exceeds `--memlock`.",
    "early_destroy": "A queue pair is destroyed before its large message is sent.",
    "no_device_opened": "No program has opened a device.",
    "changed_buffer missing_fence freed_buffer": "The sanitizer has found a data race.",
    "mkey_settings mkey_range mkey_crypto": (
        "An mkey lacks a setting, or refuses the range or its key."
    ),
}
"""The kinds of findings, with their meaning. Similar kinds share a key."""
KINDS = (*" ".join(MISTAKES).split(), WAIT)


class Act(NamedTuple):
    """A call of a program that has a part in a mistake."""

    name: str
    """Such as "posted"."""
    origin: int
    """The number of its ``Origin``, or 0 if that is unknown."""
    makes_place: bool = True
    """False if findings that differ only in this act have the same place."""


class Reason(NamedTuple):
    """The explanation of one mistake."""

    kind: str
    """One of ``KINDS``."""
    cause: str
    remedy: str
    acts: tuple[Act, ...] = ()
    key: int = 0
    """That of a region whose registration and end are acts too."""
