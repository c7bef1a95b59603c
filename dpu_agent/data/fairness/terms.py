"""A session's terms on the data path: its tenant, permissions and class."""

from __future__ import annotations

from dataclasses import dataclass
from hashlib import blake2b

from kvlane.capsule import Opcode
from kvlane.errors import ConfigError

SERVICE_CLASSES = ("realtime", "batch", "background")
"""From the highest to the lowest."""


def tenant_digest(tenant: str) -> tuple[int, int]:
    """Return the two signed words that mark a tenant's keys. Stored blocks depend on them."""
    digest = blake2b(tenant.encode(), digest_size=16, person=b"kvlane tenant").digest()
    low, high = (int.from_bytes(half, "little", signed=True) for half in (digest[:8], digest[8:]))
    return low, high


@dataclass(frozen=True, slots=True)
class SessionTerms:
    """The terms of one session. The defaults allow everything, and leave keys as they are."""

    tenant: str = ""
    """The name of the session's namespace; its lane replaces that with the tenant's."""
    may_read: bool = True
    may_write: bool = True
    may_delete: bool = True
    isolates_keys: bool = False
    """Whether keys are rewritten on arrival, so that they name only this namespace's blocks."""
    keeps_keys: bool = False
    """Whether keys stay as they arrive, whatever the ``KeyRules`` say."""
    is_peer: bool = False
    """Whether another member sends blocks, which keep their keys and their ages."""
    max_age_s: int = 0
    """The age at which its blocks end; 0 means never."""
    store_period: int = 0
    """For an engine, the Unix time of its arrival divided by ``max_age_s``."""
    service_class: str = "batch"
    audit_every: int = 0
    """One of this many commands is reported although it was not refused; 0 reports none."""
    is_sampled: bool = True
    """Whether its keys and latencies are noted, as for the hit curve and recordings."""
    protects: bool = False
    """Whether the queue pair encrypts its packets."""

    def __post_init__(self) -> None:
        if self.service_class not in SERVICE_CLASSES:
            raise ConfigError(
                f"the service class {self.service_class!r} is unknown; "
                f"use one of {', '.join(SERVICE_CLASSES)}"
            )

    def generation(self, of_clears: int) -> int:
        """Return an engine's generation, which a new period changes as a clear does."""
        return of_clears + self.store_period * self.max_age_s

    def allows(self, opcode: Opcode) -> bool:
        """Return whether the session may send commands with this opcode."""
        return {
            Opcode.STORE: self.may_write,
            Opcode.DELETE: self.may_delete,
            Opcode.OFFLOAD: self.may_read or self.may_write,
        }.get(opcode, self.may_read)


DEFAULT_TERMS = SessionTerms()
