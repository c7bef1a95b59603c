"""Which sessions have their keys rewritten, and with which digest.

A policy rewrites the keys of all hosts. Up to release 0.3.0 a limit of stored bytes rewrote those
of its tenant, and that cannot be undone. Such a tenant keeps these keys whatever the settings say.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from dpu_agent.base.tenant_names import names_of, tenant_of
from dpu_agent.data.fairness.config import TenantQuota
from dpu_agent.data.fairness.terms import SessionTerms, tenant_digest


@dataclass(frozen=True, slots=True)
class KeyRules:
    """The tenants whose data has the keys of a former quota. It travels with that data."""

    rewritten: frozenset[str] = frozenset()
    exempt: frozenset[str] = frozenset()
    """Names below those, whose namespaces were not under the quota."""

    @classmethod
    def among(cls, entries: Collection[str], limited: Collection[str]) -> KeyRules:
        """Return the rules that entries with quotas gave, if these limited the stored bytes."""
        rewritten = frozenset(limited)
        below = (name for name in entries if rewritten.intersection(names_of(name)))
        return cls(rewritten, frozenset(below) - rewritten)

    @classmethod
    def of_quotas(cls, quotas: Mapping[str, TenantQuota]) -> KeyRules:
        """Return the rules by which release 0.3.0 serves these quotas."""
        return cls.among(quotas, [name for name, quota in quotas.items() if quota.stored_bytes])

    @classmethod
    def parse(cls, text: str) -> KeyRules:
        """Read ``text``, or raise ``ValueError``."""
        match json.loads(text):
            case {"rewritten": list(rewritten), "exempt": list(exempt)}:
                return cls.among([*map(str, exempt)], [*map(str, rewritten)])
        raise ValueError("the rules of keys are malformed")

    @property
    def text(self) -> str:
        """The form in which files, backups and members have the rules."""
        return json.dumps({"rewritten": sorted(self.rewritten), "exempt": sorted(self.exempt)})

    @property
    def names(self) -> frozenset[str]:
        """The rewritten and the exempt names."""
        return self.rewritten | self.exempt

    def differences(self, other: KeyRules) -> set[str]:
        """Return the shortest names of the tenants that have other keys under ``other``."""
        names = (self.rewritten ^ other.rewritten) | (self.exempt ^ other.exempt)
        return {names_of(name)[-1] for name in names}

    def taking(self, other: KeyRules, tenants: Collection[str]) -> KeyRules:
        """Return these rules with those of ``other`` for some tenants, by their shortest names."""

        def chosen(ours: frozenset[str], theirs: frozenset[str]) -> frozenset[str]:
            kept = {name for name in ours if names_of(name)[-1] not in tenants}
            return frozenset(kept | {name for name in theirs if names_of(name)[-1] in tenants})

        return KeyRules(chosen(self.rewritten, other.rewritten), chosen(self.exempt, other.exempt))

    def isolation_of(self, terms: SessionTerms) -> tuple[bool, int, int]:
        """Return whether a session's keys are rewritten, and the two words of their digest."""
        if terms.max_age_s and not (terms.isolates_keys or terms.is_peer):  # only hashes are bound
            return True, *tenant_digest(f"\0{names_of(terms.tenant)[-1]}")
        tenant = tenant_of(terms.tenant, self.names)
        is_rewritten = tenant in self.rewritten
        low = tenant_digest(tenant if is_rewritten else terms.tenant)[0]
        high = tenant_digest(terms.tenant if terms.isolates_keys else tenant)[1]
        return terms.isolates_keys or (is_rewritten and not terms.keeps_keys), low, high
