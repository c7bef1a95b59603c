"""The texts that name members which are away, each with the command that writes it off.

Only an operator may run it, because a member that seems replaced may be cut off and still serve.
"""

from __future__ import annotations

from dpu_agent.cluster.protocol.membership.forgetting import forget_command
from dpu_agent.cluster.protocol.membership.roster import Roster
from dpu_agent.cluster.protocol.node import Node

_MOST_NAMED = 8


def way_out(*addresses: str) -> str:
    """Return the advice for members that may be lost."""
    commands = ", ".join(f"`{forget_command(address)}`" for address in addresses)
    return f"{'if it' if len(addresses) == 1 else 'for each that'} is gone for good, run {commands}"


def named_away(roster: Roster) -> list[str]:
    """Return the first members that are away. The silent ones matter most."""
    away = sorted(roster.away(), key=lambda address: roster.members[address].has_stopped)
    return away[:_MOST_NAMED]


def away_cause(node: Node) -> str:
    """Return the cause of the condition ``member_away``; empty if no member is away."""
    roster = node.roster
    if not (away := roster.away()):
        return ""
    named = named_away(roster)
    who = ", ".join(_described(roster, each) for each in named) + ", ..." * (len(away) > len(named))
    effect = "deletions are noted for that"
    if not node.confirms_deletions():
        effect = "each DELETE answers ABORTED"
    return f"{who} may return with blocks, so {effect}; {way_out(*named)}"


def _described(roster: Roster, address: str) -> str:
    """A StatefulSet's new pod has the host name of the one that it replaces, and a new address."""
    lost = roster.members[address].member
    namesakes = [e.member for e in roster.by_boot.values() if e.member.machine == lost.machine != 0]
    if len(namesakes) == 1 and namesakes[0].started_ms > lost.started_ms:
        return f"{address} (the later node {namesakes[0].address} has its host name)"
    return address
