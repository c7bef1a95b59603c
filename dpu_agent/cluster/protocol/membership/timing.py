"""Parameters of membership: the sets and formulas of HashiCorp's memberlist."""

from __future__ import annotations

import math
from dataclasses import dataclass

from dpu_agent.cluster.protocol.limits import MS, SECOND

MAX_AWARENESS = 8
_MOST_SUSPICION = 6
_UNSCALED_MEMBERS = 32


@dataclass(frozen=True, slots=True)
class Timing:
    """One set of parameters; the defaults are those for a LAN."""

    gossip_ns: int = 200 * MS
    fanout: int = 3
    probe_ns: int = SECOND
    probe_timeout_ns: int = 500 * MS
    indirect_probes: int = 3
    suspicion_factor: int = 4
    retransmit_factor: int = 4
    push_pull_ns: int = 30 * SECOND
    gossip_to_dead_ns: int = 30 * SECOND
    lifeguard: bool = True
    """False gives plain SWIM, for comparisons."""

    @property
    def spread_ns(self) -> int:
        """The time after which all members have heard of a change: four times what 1,024 need."""
        return 25 * self.gossip_ns

    def transmissions(self, members: int) -> int:
        """The number of times that a member passes one rumor on."""
        return self.retransmit_factor * math.ceil(math.log10(members + 1))

    def push_pull_every_ns(self, members: int) -> int:
        """The time between two exchanges of all members, which grows with their size."""
        return self.push_pull_ns * (1 + max(0, math.ceil(math.log2(members / _UNSCALED_MEMBERS))))

    def confirmations(self, members: int) -> int:
        """The number of further accusers that brings a suspicion to its shortest time."""
        wanted = self.suspicion_factor - 2
        return wanted if self.lifeguard and members - 2 >= wanted else 0

    def suspicion_ns(self, members: int, confirmed: int) -> int:
        """The time from a suspicion to the verdict (Lifeguard, section IV-B)."""
        least = self.suspicion_factor * max(1.0, math.log10(members)) * self.probe_ns
        wanted = self.confirmations(members)
        if confirmed >= wanted:
            return int(least)
        part = math.log(confirmed + 1) / math.log(wanted + 1)
        return int(least * (_MOST_SUSPICION - (_MOST_SUSPICION - 1) * part))


TIMINGS = {
    "lan": Timing(),
    "wan": Timing(
        gossip_ns=500 * MS,
        fanout=4,
        probe_ns=5 * SECOND,
        probe_timeout_ns=3 * SECOND,
        suspicion_factor=6,
        push_pull_ns=60 * SECOND,
        gossip_to_dead_ns=60 * SECOND,
    ),
    "local": Timing(
        gossip_ns=100 * MS,
        probe_timeout_ns=200 * MS,
        indirect_probes=1,
        suspicion_factor=3,
        retransmit_factor=2,
        push_pull_ns=15 * SECOND,
        gossip_to_dead_ns=15 * SECOND,
    ),
}
