"""The explanation of one mistake, and the kinds of mistakes."""

from __future__ import annotations

from typing import NamedTuple

WAIT = "wait"
"""The kind of a note on a program that makes no progress. It is no finding."""
KINDS = (
    *("local_key", "local_range", "local_access", "local_domain", "bind"),
    *("remote_key", "remote_range", "remote_access", "remote_domain", "remote_window"),
    *("queue_pair_access", "no_receive", "short_receive", "send_length", "send_opcode"),
    *("alignment", "path_mtu", "read_depth", "no_peer", "peer_state", "peer_mismatch", "peer_psn"),
    *("no_answer", "refused", "invalid_request", "lost_memory", "overrun", "send_queue_full"),
    *("memlock", "stale_region", "early_destroy", "refused_call", "no_device_opened"),
    *("mkey_settings", "mkey_range", "mkey_crypto"),
    *("changed_buffer", "missing_fence", "freed_buffer", WAIT),
)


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
    """One of ``KINDS``. The reference describes them."""
    cause: str
    remedy: str
    acts: tuple[Act, ...] = ()
    key: int = 0
    """That of a region whose registration and end are acts too."""
