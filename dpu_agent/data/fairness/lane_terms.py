"""Write the terms of a lane's sessions into the kernels' records, and pass their reports on."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import numpy as np

from dpu_agent.base.tenant_names import tenant_of
from dpu_agent.data.fairness.config import FairnessConfig
from dpu_agent.data.fairness.customers import ANY_TENANT
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.data.fairness.terms import SessionTerms
from dpu_agent.data.state import REPORT, REPORT_BATCH
from kvlane.capsule import CommandStatus, KeyStatus, Opcode
from kvlane.customers import BY_SALT, tenant_bits

OnReport = Callable[[int, str, int, str], None]
"""Takes a session's id, the opcode's name, the number of keys and the outcome."""
_OPCODE_NAMES = {opcode.value: opcode.name for opcode in Opcode}
_OUTCOMES = (
    {-each.value: each.name.lower() for each in KeyStatus}
    | {-KeyStatus.BAD_LENGTH.value: "too_long"}
    | {each.value: each.name.lower() for each in CommandStatus}
)
_log = logging.getLogger(__name__)


class LaneTerms:
    """The terms of one lane's sessions, by their index."""

    def __init__(self, server: Any, connections: Any, command_rows: int) -> None:
        """``command_rows`` bounds the number of responses in one turn of the loop."""
        self.fairness = Fairness(FairnessConfig(turns="never"))
        self.sessions: dict[int, SessionTerms] = {}
        self._server, self._connections = server, connections
        self._reports = np.zeros(command_rows + REPORT_BATCH, REPORT)
        self._on_report: OnReport = lambda *_: None
        self._turns: Any = None

    def apply(self, index: int, terms: SessionTerms) -> None:
        """Set the terms for the commands that arrive from now on."""
        record, tenant = (
            self._connections[index],
            tenant_of(terms.tenant, self.fairness.tenants),
        )
        record["denied"] = sum(1 << bit for bit, op in enumerate(Opcode) if not terms.allows(op))
        isolation = self.fairness.key_rules.isolation_of(terms)
        record["isolates_keys"], record["digest_low"], record["digest_high"] = isolation
        record["max_age_s"], record["is_peer"] = terms.max_age_s, terms.is_peer
        record["audit_every"] = terms.audit_every
        record["quota"] = self.fairness.quota_of(tenant)
        record["customers"] = self.fairness.customers.address
        record["has_customers"] = terms.tenant.endswith(BY_SALT)
        record["customer_bytes"] = self.fairness.customers.usual_bytes_in(terms.tenant)
        record["tenant_bits"] = tenant_bits(terms.tenant) if terms.isolates_keys else ANY_TENANT
        self.sessions[index] = replace(terms, tenant=tenant)
        self._plan_turns()

    def forget(self, index: int) -> None:
        """Take a session that ends out of the turns."""
        del self.sessions[index]
        self._plan_turns()

    def _plan_turns(self) -> None:
        if self._turns is not None:
            # Payload that was held back may have no completion coming that would post it.
            self._connections["touched"] = self._server["retry_at"] = 1
        self._turns = self.fairness.turns_of(self.sessions)
        if self._turns is not None:
            leaves = np.arange(len(self._turns) - len(self.sessions), len(self._turns))
            self._connections["leaf"][self._turns["session"][leaves]] = leaves
        self._server["turns"] = 0 if self._turns is None else self._turns.ctypes.data
        self._server["yielding_bytes"] = self.fairness.config.yielding_bytes
        self._server["yielding_gap_ns"] = self.fairness.config.yielding_gap_us * 1000

    def report_to(self, on_report: OnReport) -> None:
        """Make the kernels note refused and sampled commands."""
        self._on_report = on_report
        self._server["reports"] = self._reports.ctypes.data

    def tell_reports(self) -> None:
        """Pass the noted commands on."""
        if not (count := self._server["report_count"]):
            return
        self._server["report_count"] = 0
        for session_id, opcode, key_count, outcome in self._reports[:count].tolist():
            name = _OPCODE_NAMES.get(opcode, "UNKNOWN")
            try:
                self._on_report(session_id, name, key_count, _OUTCOMES[outcome])
            except Exception:  # a host's bad command must not end the lane
                _log.exception("a command of sessions/%d could not be reported", session_id)
