"""An agent's quotas, and the tree of turns for each of its lanes."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base._ticket_kernels import GATE_WORDS
from dpu_agent.cache.tallies import CustomerRooms, Tallies
from dpu_agent.data.blocks import Blocks
from dpu_agent.data.fairness.config import FairnessConfig, TenantQuota
from dpu_agent.data.fairness.customers import CustomerTerms
from dpu_agent.data.fairness.key_rules import KeyRules
from dpu_agent.data.fairness.share_state import CLAIMS, QUOTA, TURN, Quota
from dpu_agent.data.fairness.terms import SERVICE_CLASSES, SessionTerms
from dpu_agent.data.state import CHUNK_BYTES
from kvlane.kernels.native.records import NULL, Address

_CLASS_QUANTA = (CHUNK_BYTES, CHUNK_BYTES // 4, CHUNK_BYTES // 16)
_UNLIMITED = TenantQuota()


class Fairness:
    """The shares of one agent. Any thread may call."""

    def __init__(
        self,
        config: FairnessConfig,
        tenants: Mapping[str, TenantQuota] | None = None,
        tallies: Tallies | None = None,
        customers: CustomerTerms | None = None,
    ) -> None:
        """``tallies`` has the tenants with a limit of stored bytes."""
        self.config, self.tenants = config, tenants or {}
        self.key_rules = KeyRules()
        self.customers = customers or CustomerTerms()
        self._lock = threading.Lock()
        self._tallies = Tallies() if tallies is None else tallies
        self._gates = [np.zeros(GATE_WORDS, np.int64)]
        self._claimed_rooms = CustomerRooms()
        self.claims = np.zeros(1, CLAIMS)
        self.claims["gate"] = self._gates[0].ctypes.data
        self.claims["sketch"] = self._claimed_rooms.address
        self._quotas: dict[str, Any] = {}
        self.change(config, self.tenants)
        for name, limits in self.tenants.items():
            if limits.stored_bytes:
                assert self._tallies.address_of(name), "a limit needs a tally"
                self._quotas[name]["tally"] = self._tallies.address_of(name)

    def rewrite_by(self, rules: KeyRules) -> None:
        """Set the rules for the sessions that open from now on."""
        self.key_rules = rules

    def change(self, config: FairnessConfig, tenants: Mapping[str, TenantQuota]) -> None:
        """Take settings in which the same tenants have a limit of stored bytes.

        A QUOTA stays when its limits go, because commands in flight hold its address.
        """
        quotas = dict(self._quotas)
        for name, limits in tenants.items():
            if name not in quotas and limits != TenantQuota(weight=limits.weight):
                self._gates.append(np.zeros(GATE_WORDS, np.int64))
                quotas[name] = np.zeros(1, QUOTA)
                quotas[name]["gate"] = self._gates[-1].ctypes.data
        self._quotas, self.config, self.tenants = quotas, config, tenants
        if tenants:
            self.customers.set_limits(tenants)
        for name, quota in quotas.items():
            self._set_limits(quota, self.limits_of(name))

    def _set_limits(self, quota: Any, limits: TenantQuota) -> None:
        quota["max_wait_ns"] = self.config.max_wait_ms * 1_000_000
        quota["most_stored"], quota["most_in_flight"] = limits.stored_bytes, limits.in_flight
        for cost, paid_at, rate in (
            ("ns_per_byte", "bytes_paid_at", limits.gb_per_s),
            ("ns_per_offload_ns", "offload_paid_at", limits.offload_cores),
        ):
            if quota[cost] != (rate and 1 / rate):  # a new rate forgives the debt of the former
                quota[cost], quota[paid_at] = rate and 1 / rate, 0

    def watch(self, blocks: Blocks) -> None:
        """Count the present and future blocks of the tenants that have a limit of stored bytes."""
        for store in blocks.stores if len(self._tallies) else ():
            store.tally_into(self._tallies)

    def limits_of(self, tenant: str) -> TenantQuota:
        """Return a tenant's settings."""
        return self.tenants.get(tenant, _UNLIMITED)

    def stored_bytes(self, tenant: str) -> int:
        """Return the room of a tenant's blocks; 0 unless it has a limit of stored bytes."""
        return self._tallies.nbytes(tenant)

    def quota_of(self, tenant: str) -> Address[Quota]:
        """Return a tenant's quota, or NULL if it has no limit."""
        return Address(self._quotas[tenant].ctypes.data) if tenant in self._quotas else NULL

    def charge_offload(self, tenant: str, spent_ns: int) -> None:
        """Count the time that an offload thread has worked for a tenant."""
        if self.limits_of(tenant).offload_cores:
            with self._lock:
                self._quotas[tenant]["offload_ns"] += spent_ns

    def counters(self) -> dict[str, int]:
        """Count the commands that started late because of a quota, and those that it refused."""
        counts = {
            f"quota_{name}": sum(int(quota[name][0]) for quota in self._quotas.values())
            for name in ("waited", "refused")
        }
        counts["quota_refused"] += int(self.claims["refused"][0])
        return counts

    def _wants_turns(self, sessions: Mapping[int, SessionTerms]) -> bool:
        """Turns tie a lane's tenants to its slowest host, so they need a setting or a class."""
        if self.config.turns != "auto":
            return self.config.turns == "always"
        classes = {terms.service_class for terms in sessions.values()}
        return bool(self.tenants) or len(classes) > 1

    def turns_of(self, sessions: Mapping[int, SessionTerms]) -> NDArray[np.void] | None:
        """Build the tree for a lane's sessions by index; return None if they take no turns."""
        classes: dict[str, dict[str, list[int]]] = {name: {} for name in SERVICE_CLASSES}
        for index, terms in sessions.items():
            classes[terms.service_class].setdefault(terms.tenant, []).append(index)
        tenants = [each for members in classes.values() for each in members.items()]
        if len(tenants) <= 1 or not self._wants_turns(sessions):
            return None
        children = [len(classes), *map(len, classes.values()), *(len(own) for _, own in tenants)]
        quanta = [CHUNK_BYTES * self.limits_of(name).weight for name, _ in tenants]
        turns = np.zeros(len(children) + len(sessions), TURN)
        inner, leaves = turns[: len(children)], turns[len(children) :]
        inner["children"], inner["first"] = children, np.cumsum([1, *children[:-1]])
        inner["quantum"], leaves["quantum"] = [0, *_CLASS_QUANTA, *quanta], CHUNK_BYTES
        turns["parent"][1:] = np.repeat(np.arange(len(children)), children)
        leaves["session"] = [index for _, own in tenants for index in own]
        return turns
