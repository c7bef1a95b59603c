"""A member's failures by subject. One that lasts is a condition; a passing one is not.

Invariants:
- A condition has at most ``MOST_SUBJECTS`` subjects, however many strangers call.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

UNREACHABLE, REFUSED = "cluster_unreachable", "cluster_refused"
ADDRESS_SHARED, PORT_BLOCKED = "cluster_address_shared", "cluster_port_blocked"
SETTINGS_DIFFER, SETTINGS_STALE = "cluster_settings_differ", "cluster_settings_stale"
ETCD_FAILED, CLOCK_REFUSED, KEYS_MISSING = "etcd_failed", "cluster_clock_refused", "keys_missing"
RELEASE_REFUSED = "cluster_release_refused"
GRACE_S = {
    UNREACHABLE: 10.0,
    REFUSED: 4.0,
    ADDRESS_SHARED: 0.0,
    PORT_BLOCKED: 8.0,
    SETTINGS_DIFFER: 4.0,
    SETTINGS_STALE: 2.0,
    ETCD_FAILED: 8.0,
    CLOCK_REFUSED: 2.0,
    KEYS_MISSING: 0.0,
    RELEASE_REFUSED: 0.0,
}
"""A failure counts once it is seen again after so long. Starts and changes take less."""
MOST_SUBJECTS = 64
_NAMED_CAUSES = 3
_CAUSE_CHARACTERS = 400


@dataclass(slots=True)
class _Failure:
    since_s: float
    ends_s: float = math.inf
    cause: str = ""
    """Empty during the grace."""


class Troubles:
    """The failures that have not ended, under the names of their conditions."""

    def __init__(self, clock_s: Callable[[], float]) -> None:
        self._clock_s = clock_s
        self._failures: dict[str, dict[str, _Failure]] = {name: {} for name in GRACE_S}

    def _assert_invariants(self, name: str) -> None:
        assert len(self._failures[name]) <= MOST_SUBJECTS

    def note(self, name: str, subject: str, cause: str, lasts_s: float = math.inf) -> None:
        """Record a failure, which ends by ``end`` or when it is not noted for ``lasts_s``."""
        now_s, failures = self._clock_s(), self._present(name)
        if subject in failures or len(failures) < MOST_SUBJECTS:
            failure = failures.setdefault(subject, _Failure(now_s))
            failure.ends_s = now_s + lasts_s
            if now_s - failure.since_s >= GRACE_S[name]:
                failure.cause = cause[:_CAUSE_CHARACTERS]
        self._assert_invariants(name)

    def lasts(self, name: str, subject: str) -> bool:
        """Return whether a failure has outlasted its grace."""
        failure = self._present(name).get(subject)
        return failure is not None and bool(failure.cause)

    def end(self, name: str, subject: str) -> None:
        """Forget a failure, if there is one."""
        self._failures[name].pop(subject, None)

    def subjects(self, name: str) -> list[str]:
        """The subjects that fail in this way, also those in their grace."""
        return list(self._present(name))

    def causes(self) -> dict[str, str]:
        """The cause of each present condition."""
        found = {}
        for name in GRACE_S:
            failures = self._present(name).values()
            if causes := list(dict.fromkeys(each.cause for each in failures if each.cause)):
                more = len(causes) - _NAMED_CAUSES
                found[name] = "; ".join(causes[:_NAMED_CAUSES] + [f"{more} more"] * (more > 0))
        return found

    def _present(self, name: str) -> dict[str, _Failure]:
        now_s, failures = self._clock_s(), self._failures[name]
        self._failures[name] = {key: each for key, each in failures.items() if now_s < each.ends_s}
        return self._failures[name]
