"""The data keys of one namespace or customer, and the rule by which two states of them merge."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import takewhile


@dataclass(slots=True)
class TenantKeys:
    """The content of one tenant's file."""

    tenant: str
    wrapped: dict[bytes, list[bytes]] = field(default_factory=dict)
    """The data keys by id, each wrapped by every master key in use; both oldest first."""
    destroyed: list[bytes] = field(default_factory=list)
    """The ids of destroyed keys. They tell a block that is lost from one whose key is missing."""

    @property
    def epoch(self) -> int:
        """The number of the newest key, from 1."""
        return len(self.destroyed) + len(self.wrapped)

    @property
    def ids(self) -> set[bytes]:
        """The ids of all keys, also of the destroyed ones."""
        return {*self.wrapped, *self.destroyed}

    def united(self, older: TenantKeys) -> TenantKeys:
        """Return each key that either has and neither has destroyed, as this one wraps it."""
        destroyed = dict.fromkeys([*self.destroyed, *older.destroyed])
        wrapped = {at: each for at, each in older.wrapped.items() if at not in self.wrapped}
        wrapped |= self.wrapped
        alive = {at: each for at, each in wrapped.items() if at not in destroyed}
        return TenantKeys(self.tenant, alive, list(destroyed))

    def lead_over(self, other: TenantKeys) -> int:
        """Count the newest keys that the other has never had."""
        known = other.ids
        return len([*takewhile(lambda key_id: key_id not in known, reversed(self.wrapped))])
