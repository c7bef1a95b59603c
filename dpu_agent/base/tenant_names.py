"""The rule by which every setting and command finds a tenant's namespaces.

A name covers the namespace of that name, and each one that begins with the name and a slash.
Engines put ``TENANT/`` before their namespace's name.
"""

from __future__ import annotations

from collections.abc import Collection, Container, Iterable

from kvlane.customers import BY_SALT, may_be_in, named_customer

_MOST_SHOWN = 5


def names_of(namespace: str) -> list[str]:
    """Return the names that cover a namespace, longest first."""
    ends = [at for at, char in enumerate(namespace) if char == "/" and at]
    return [namespace, *(namespace[:end] for end in reversed(ends))]


def tenant_of(namespace: str, entries: Container[str]) -> str:
    """Return the longest entry that covers a namespace, or else the shortest name that does."""
    names = names_of(namespace)
    return next((name for name in names if name in entries), names[-1])


class UnmatchedEntries:
    """Finds the entries of the settings that have covered no session, as a misspelt one does."""

    def __init__(self) -> None:
        self._entries: Collection[str] = ()
        self._matched: set[str] = set()
        self._latest = ""

    def watch(self, entries: Collection[str], namespaces: Iterable[str]) -> None:
        """Take the names under ``tenants``, and the namespaces that are open."""
        self._entries = entries
        for namespace in namespaces:
            self.note(namespace)

    def note(self, namespace: str) -> None:
        """Note that a session has opened a namespace."""
        self._latest = namespace
        names = self._entries
        self._matched.update(set(names).intersection(names_of(namespace)))
        if namespace.endswith(BY_SALT):
            self._matched.update(n for n in names if may_be_in(named_customer(n), namespace))

    def causes(self) -> dict[str, str]:
        """Return the condition. Before the first session no entry is suspect."""
        unmatched = [repr(name) for name in self._entries if name not in self._matched]
        if not (unmatched and self._latest):
            return {}
        more = f" and {len(unmatched) - _MOST_SHOWN} more" * (len(unmatched) > _MOST_SHOWN)
        return {
            "tenant_unmatched": f"no session has matched {', '.join(unmatched[:_MOST_SHOWN])}"
            f"{more} under tenants (the latest namespace is {self._latest!r})"
        }
