"""A host's choice among the members of a cluster. It has no clock and does no input or output."""

from __future__ import annotations

from collections.abc import Sequence
from urllib.parse import parse_qsl

from kvlane.base.seams import Rng
from kvlane.base.settings.config import parse_endpoint
from kvlane.base.text.listed_values import joined
from kvlane.cluster.v1.cluster_pb2 import Contact, ListMembersResponse
from kvlane.errors import ConfigError

PREFIX = "cluster://"
_MOST_TRIED = 8
"""Learnt members that one attempt to connect tries."""
_DOUBTED_LOOKS = 15
"""A member that has failed this host is not moved to for so many looks."""


def is_cluster(target: object) -> bool:
    """Return whether a target leaves the choice of the member to the driver."""
    target = joined(target, "target")
    return isinstance(target, str) and target.startswith(PREFIX)


class MemberChoice:
    """A plain target names the host's own agents, and other members only stand in for them.

    ``cluster://`` names ways into the cluster, and perhaps a zone; the load decides among the rest.
    """

    def __init__(self, target: str, rng: Rng) -> None:
        self.spreads, self._rng = is_cluster(target), rng
        addresses, _, query = target.removeprefix(PREFIX).partition("?")
        self.named = [each.strip() for each in (addresses if self.spreads else target).split(",")]
        options = dict(parse_qsl(query, keep_blank_values=True)) if self.spreads else {}
        if self.spreads and not all(self.named):
            raise ConfigError(f"{target!r} has an empty address; write {PREFIX}HOST:PORT")
        for address in self.named:
            parse_endpoint(address)
        if options.get("zone") == "":
            raise ConfigError(f"{target!r} names no zone; write ?zone=NAME, or leave it out")
        self._zone = options.pop("zone", "")
        if options:
            raise ConfigError(
                f"the target has the option {next(iter(options))!r}; only zone is known"
            )
        self._known: list[Contact] = []
        self._doubted: dict[str, int] = {}

    def addresses(self) -> list[str]:
        """The agents to try for a new session, best first."""
        learnt = [each.control for each in self._ranked(self._known)][:_MOST_TRIED]
        ordered = dict.fromkeys([*learnt, *self.named] if self.spreads else [*self.named, *learnt])
        return sorted(ordered, key=lambda address: self._doubted.get(address, 0))

    def doubt(self, address: str) -> None:
        """Try an agent last for a while."""
        self._doubted[address] = max([_DOUBTED_LOOKS - 1, *self._doubted.values()]) + 1

    def learn(self, address: str, listed: ListMembersResponse) -> None:
        """Take in the answer of the agent at ``address``."""
        self._known = [*listed.others, listed.own]
        self._known[-1].control = listed.own.control if self.spreads else address
        self._doubted = {
            each: min(n, 2 * _DOUBTED_LOOKS) - 1 for each, n in self._doubted.items() if n > 1
        }
        if address in self.named and not self.spreads:
            self._zone = listed.own.zone

    def others(self) -> list[str]:
        """The agents to try in the place of the one that was asked last, best first."""
        return [each for each in self.addresses() if each != self._known[-1].control]

    def better(self) -> list[str]:
        """The agents that may suit this host better than the one that was asked last."""
        *others, own = self._known
        if not self.spreads:
            homes = [] if own.control in self.named else self.named
            return [each for each in homes if each not in self._doubted]
        best = self._ranked([each for each in others if each.control not in self._doubted])[:1]
        return [each.control for each in best if self._gain(own, each) > 0]

    def moves_to(self, contact: Contact) -> bool:
        """Decide by a better member's own word. Not all hosts of one agent may move at once."""
        return not self.spreads or self._rng.random() < self._gain(self._known[-1], contact)

    def _gain(self, own: Contact, other: Contact) -> float:
        """The part of an agent's hosts that should move to another."""
        if self._is_far(own) != self._is_far(other):
            return float(self._is_far(own))
        ours, theirs = own.load, other.load
        lanes, their_lanes = ours.lanes or 1, theirs.lanes or ours.lanes or 1
        if (theirs.sessions + 1) / their_lanes > (ours.sessions - 1) / lanes:
            return 0
        surplus = ours.sessions - (ours.sessions + theirs.sessions) * lanes / (lanes + their_lanes)
        return surplus / ours.sessions

    def _is_far(self, contact: Contact) -> bool:
        return bool(self._zone) and contact.zone != self._zone

    def _ranked(self, contacts: Sequence[Contact]) -> list[Contact]:
        def cost(contact: Contact) -> tuple[bool, float]:
            load = contact.load  # chance keeps hosts that start together from choosing alike
            sessions = load.sessions + load.busy + self._rng.random()
            return self._is_far(contact), sessions / (load.lanes or 1)

        return sorted(contacts, key=cost)
