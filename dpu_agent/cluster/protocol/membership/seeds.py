"""The answers of a member's seeds, from which it tells whether a cluster runs without it.

Invariants:
- Each unmet or silent seed is a present address of a listed one.
- This member's own address is neither unmet nor silent.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from dpu_agent.cluster.protocol.limits import SECOND

_CALLED_AT_ONCE = 16


class Seeds:
    """A listed seed is an address or a name. Each address of a name counts as a seed."""

    def __init__(self, listed: Sequence[str], own_address: str, now: int) -> None:
        self._own_address = own_address
        self._addresses = {seed: {seed} for seed in listed}
        """A name stands for itself until it is resolved."""
        self.unmet = set(listed) - {own_address}
        """The seeds that have not told their members."""
        self.silent = set(self.unmet)
        """The seeds that are not this member. One that refuses may run behind a firewall."""
        self.has_others = bool(self.unmet)
        self.has_this_member = False
        self._call_at = now + SECOND
        self._assert_invariants()

    def _assert_invariants(self) -> None:
        others = self._all() - {self._own_address}
        assert self.unmet <= others
        assert self.silent <= others

    @property
    def may_list_newcomers(self) -> bool:
        """True if a name has several addresses, since DNS may add each new member to it."""
        return any(len(addresses) > 1 for addresses in self._addresses.values())

    def note_addresses(self, name: str, addresses: Collection[str]) -> None:
        """Take in the present addresses of a name, if that is listed."""
        if name not in self._addresses:
            return
        former = self._all()
        self._addresses[name] = set(addresses)
        present = self._all()
        new = present - former - {self._own_address}
        self.unmet = (self.unmet & present) | new
        self.silent = (self.silent & present) | new
        self._assert_invariants()

    def note_own_name(self, address: str) -> None:
        """Take in that this member itself has answered at an address."""
        self.has_this_member |= address in self._all()
        self.silent.discard(address)

    def due_calls(self, now: int) -> list[str]:
        """Return some unmet seeds once a second, and their names, whose addresses may change."""
        if now < self._call_at:
            return []
        self._call_at = now + SECOND
        # Each member begins after its own address, so that not all call the same ones.
        in_turn = sorted(self.unmet, key=lambda seed: (seed < self._own_address, seed))
        names = (name for name, each in self._addresses.items() if (each - {name}) & self.unmet)
        return sorted({*in_turn[:_CALLED_AT_ONCE], *names})

    def _all(self) -> set[str]:
        return set().union(*self._addresses.values())
