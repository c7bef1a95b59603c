"""The answers of a member's seeds, from which it tells whether a cluster runs without it."""

from __future__ import annotations

from collections.abc import Sequence

from kvlane.cluster.limits import SECOND


class Seeds:
    """A seed is an address or a name, which may stand for this member itself."""

    def __init__(self, listed: Sequence[str], own_address: str, now: int) -> None:
        self._listed = listed
        self.unmet = set(listed) - {own_address}
        """The seeds that have not told their members."""
        self.silent = set(self.unmet)
        """The seeds that may run: they are not this member, and have refused no connection."""
        self.has_others = bool(self.unmet)
        self.has_this_member = False
        self._call_at = now + SECOND

    def note_own_name(self, address: str) -> None:
        """Take in that this member itself has answered at an address."""
        self.has_this_member |= address in self._listed
        self.silent.discard(address)

    def due_calls(self, now: int) -> list[str]:
        """Return the unmet seeds, once a second."""
        if now < self._call_at:
            return []
        self._call_at = now + SECOND
        return sorted(self.unmet)
