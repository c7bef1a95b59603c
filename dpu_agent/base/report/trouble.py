"""The counters that an agent's status and its page list as trouble."""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping

_MENDED = re.compile(
    r"^(retransmitted_packets|local_ack_timeout_err|(packet|implied_nak)_seq_err|out_of_sequence"
    r"|rnr_nak_(sent|retry_err))$"
)
_TROUBLE = re.compile(
    r"_err(ors?)?$|_error$|fail|invalid|lost|overflow|dropped|damaged|unread|no_room|refused"
    r"|aborted|policy_faults|full_|evicted_persistent|^link_psp_|reads_off|^tcp_timeouts"
    r"|^rx_(runt|icrc|bad|unknown|wrong|no_receive|too_long|uc_gap)"
)
"""Error counters of the store, its tiers and the NIC."""


def trouble_among(counters: Mapping[str, object], declared: Collection[str]) -> dict[str, int]:
    """Return the nonzero counters of errors that were not repaired."""
    return {
        name: count
        for name, count in _above_zero(counters).items()
        if (name in declared or _TROUBLE.search(name)) and not _MENDED.search(name)
    }


def mended_among(counters: Mapping[str, object]) -> dict[str, int]:
    """Return the nonzero counters of packet loss that the NIC repairs by retransmitting."""
    return {name: count for name, count in _above_zero(counters).items() if _MENDED.search(name)}


def _above_zero(counters: Mapping[str, object]) -> dict[str, int]:
    return {name: count for name, count in counters.items() if isinstance(count, int) and count}
