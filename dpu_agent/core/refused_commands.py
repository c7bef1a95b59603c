"""The conditions and counters of refused commands.

A lane only counts them. The texts are made when somebody asks, so a flood costs it little.
"""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Callable, Mapping

from dpu_agent.base.refusals import Refusals
from dpu_agent.base.report.tenants import settings_text
from dpu_agent.base.report.units import bytes_text
from dpu_agent.base.tenant_names import names_of
from dpu_agent.security.guard import OK, Guard
from dpu_agent.tenants.config import TenantConfig
from kvlane.customers import BY_SALT
from kvlane.errors import CapacityError, OverQuotaError

_RATES = "gb_per_s", "in_flight", "offload_cores"
_REASONS = {
    "denied": "the access policy does not grant it",
    "bad_region": "its buffer is not registered",
    "checksum_mismatch": "a block has changed on its way",
    "bad_data": "a block does not fit the pipeline's data type or shape",
    "not_persistent": "it is persistent, and nvme.directories is empty",
}
"""The words for each outcome of ``commands_refused``. Any other is a fault of the protocol."""


class RefusedCommands:
    """Any thread may call."""

    def __init__(
        self,
        guard: Guard,
        entries: Callable[[], Mapping[str, TenantConfig]],
        max_block_bytes: int,
        can_persist: Callable[[], bool],
    ) -> None:
        """``entries()`` returns the section ``tenants``."""
        self._guard, self._entries, self._can_persist = guard, entries, can_persist
        self._too_long = f"that are longer than {bytes_text(max_block_bytes)}"
        self._kinds = self._quotas, self._lengths, self._others = [
            Refusals(name) for name in ("quota_reached", "blocks_too_long", "commands_refused")
        ]
        self._lock = threading.Lock()
        self._new = Counter[tuple[str, str, str]]()
        self._by_tenant = Counter[str]()

    def note_command(self, session_id: int, opcode: str, keys: int, outcome: str) -> None:
        """Take a lane's report, and pass it on to the audit."""
        if self._guard.is_active:
            self._guard.note_command(session_id, opcode, keys, outcome)
        if outcome != OK and (who := self._guard.sessions.get(session_id)):
            with self._lock:
                self._new[who.namespace, opcode, outcome] += 1

    def note_call(self, error: BaseException | None) -> None:
        """Note the error of a call for a conversation, if a limit has caused it."""
        if isinstance(error, OverQuotaError | CapacityError):
            kind = self._quotas if isinstance(error, OverQuotaError) else self._others
            kind.note("a change of a conversation", f"({error})")

    def _take_new(self) -> None:
        entries = self._entries()
        with self._lock:
            new, self._new = self._new, Counter()
        for (namespace, opcode, outcome), count in new.items():
            names = [name for name in names_of(namespace) if name in entries]
            command = f"{opcode} in {namespace!r}"
            if outcome == "over_quota":
                self._quotas.note(command, _quotas_text(namespace, opcode, entries), count)
            elif outcome == "too_long":
                self._lengths.note(f"blocks of {namespace!r}", self._too_long, count)
            elif outcome == "not_persistent" and self._can_persist():
                continue  # the SSDs and the cluster have conditions of their own
            else:
                self._others.note(command, f"({_REASONS.get(outcome, outcome.upper())})", count)
            with self._lock:
                self._by_tenant.update(dict.fromkeys(names, count))

    def causes(self) -> dict[str, str]:
        """Return the conditions."""
        self._take_new()
        return {name: cause for kind in self._kinds for name, cause in kind.causes().items()}

    def counters(self) -> dict[str, int]:
        """Return the counts of the refusals that are not for a quota."""
        self._take_new()
        return {"too_long_stores": self._lengths.count, "refused_commands": self._others.count}

    def by_tenant(self) -> Mapping[str, int]:
        """Return the number of refused commands that each entry of ``tenants`` covers."""
        self._take_new()
        with self._lock:
            return dict(self._by_tenant)


def _quotas_text(namespace: str, opcode: str, entries: Mapping[str, TenantConfig]) -> str:
    """Name the quotas that apply to a command. Its lane does not tell which one has refused it."""
    has_customers = namespace.endswith(BY_SALT)
    sizes = ["stored_bytes", *["customer_stored_bytes"] * has_customers] * (opcode == "STORE")
    texts = []
    for name in filter(entries.get, names_of(namespace)):
        quotas = {k: v for k, v in entries[name].changed().items() if k in (*sizes, *_RATES)}
        if quotas:
            texts.append(f"tenant {name!r} has {settings_text(quotas)}")
    if has_customers and sizes:
        texts.append("a customer's entry may have its own stored_bytes")
    return f"({'; '.join(texts) or 'the quota has been removed since'})"
