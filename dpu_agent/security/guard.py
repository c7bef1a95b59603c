"""The guard, which decides who may do what, and counts and audits the outcomes."""

from __future__ import annotations

import threading
from collections import Counter
from collections.abc import Mapping
from contextlib import closing
from dataclasses import replace
from typing import TYPE_CHECKING

from dpu_agent.base.interface import AgentStats, Applicant
from dpu_agent.base.refusals import Refusals
from dpu_agent.base.tenant_names import names_of
from dpu_agent.data.fairness.terms import SessionTerms
from dpu_agent.security.audit import AuditLog
from dpu_agent.security.audit_config import AuditConfig
from dpu_agent.security.config import SecurityConfig
from dpu_agent.security.policy import (
    DELETE,
    READ,
    WRITE,
    AccessPolicy,
    DefaultPolicy,
    parse_policy,
    read_policy_file,
)
from dpu_agent.security.trust import Trust
from kvlane.base.system.peers import Peer
from kvlane.control.choices import EXPOSED, POLICY, PSP, TLS, require_protection
from kvlane.control.v1.control_pb2 import HitCurve
from kvlane.errors import PermissionDeniedError
from kvlane.transport.verbs.backends import protection_of, transport_of_device
from kvlane.transport.verbs.protocols import Device, QpOptions

if TYPE_CHECKING:
    from kvlane.control.tls import TlsDirectory

ANONYMOUS = "anonymous"
"""The identity of a caller that nothing identifies."""
OK = "ok"
_MAX_TARGET_CHARS = 200


class Guard:
    """One for an agent. Any thread may note and read counters; the rest belongs to the loop."""

    def __init__(
        self,
        config: SecurityConfig | None = None,
        audit: AuditConfig | None = None,
        *,
        is_member: bool = False,
        max_ages_s: Mapping[str, int] | None = None,
    ) -> None:
        """Raise ``ConfigError`` if a file or a trusted user is unusable."""
        self.config, audit = config or SecurityConfig(), audit or AuditConfig()
        self.is_active = bool(self.config.tls_directory or audit.file)
        """Whether calls and commands are counted and audited."""
        self._max_ages_s = max_ages_s or {}
        self.trust = Trust(self.config)
        self.tls: TlsDirectory | None = None
        if self.config.tls_directory:
            from kvlane.control import tls

            self.tls = tls.TlsDirectory(
                self.config.tls_directory, of_agent=True, of_member=is_member
            )
        self.policy: AccessPolicy = DefaultPolicy(operators=self.trust.operators)
        self.policy_content = b""
        self.policy_problem = ""
        """The reason for which the file's present content is not in force."""
        if path := self.config.policy_file:
            self.policy_content = read_policy_file(path)
            self.policy = parse_policy(self.policy_content, path)
        self.sessions: dict[int, Applicant] = {}
        self.refused_sessions = Refusals("sessions_refused")
        self._audit_every = audit.data_every if audit.file else 0
        self._counts: Counter[str] = Counter()
        self._lock = threading.Lock()
        self.audit = AuditLog(audit)

    def troubles(self) -> dict[str, str]:
        """Return the causes of the conditions of policy, certificate, callers and sessions."""
        causes = self.trust.refusals.causes() | self.refused_sessions.causes()
        causes["policy_refused"] = self.policy_problem
        if self.tls is not None:
            end = self.tls.files.near_end()
            causes["certificate_expires"] = end and f"{self.tls.path}: {end}"
            causes["certificate_refused"] = self.tls.problem
        return {name: cause for name, cause in causes.items() if cause}

    def features(self) -> list[str]:
        """Return the features that tell clients how this agent is protected."""
        has = {
            TLS: self.tls is not None,
            POLICY: bool(self.config.policy_file),
            PSP: self.config.requires_psp(),
            EXPOSED: self.tls is None and bool(self.config.trusted_networks),
        }
        return [name for name in has if has[name]]

    def terms_of(self, who: Applicant) -> SessionTerms:
        """Return a session's terms under the present policy, or raise ``PermissionDeniedError``."""
        if who.is_nvme_host:
            return SessionTerms(who.namespace, keeps_keys=True, audit_every=self._audit_every)
        granted = self.policy.operations(who.identity, who.namespace)
        if not granted:
            raise PermissionDeniedError(
                f"{who.identity} may not use namespace {who.namespace!r}; grant it in the "
                f"agent's policy file"
            )
        if self.config.encrypts(who.transport) and not who.offers_psp:
            raise PermissionDeniedError(
                "the agent refuses plain RoCEv2 and TCP; leave the host's data_path empty, or for "
                "RoCEv2 set the agent's security.data_path to plain too"
            )
        max_age_s = self._max_ages_s.get(names_of(who.namespace)[-1], 0)
        wanted = who.service_class or SessionTerms().service_class
        return SessionTerms(
            tenant=who.namespace,
            may_read=READ in granted,
            may_write=WRITE in granted,
            may_delete=DELETE in granted,
            isolates_keys=bool(self.config.policy_file),
            max_age_s=max_age_s,
            store_period=who.arrived_s // max_age_s if max_age_s and who.follows_clears else 0,
            service_class=self.policy.service_class(who.identity, who.namespace, wanted),
            audit_every=self._audit_every,
            protects=who.offers_psp and self.tls is not None,
        )

    def shows_status_to(self, peer: Peer) -> bool:
        """Return whether a caller without a certificate gets a status. Any thread may ask."""
        return self.tls is None and self.trust.covers(peer)

    def visible(self, stats: AgentStats, identity: str) -> AgentStats:
        """Leave the tenants out of the statistics that a policy keeps from an identity."""
        if not self.config.policy_file or self.policy.administers(identity):
            return stats
        own = [n for n in stats.namespaces if self.policy.operations(identity, n.namespace.name)]
        sessions = sum(entry.sessions for entry in own)
        stats = replace(stats, conditions=dict.fromkeys(stats.conditions, "ask an administrator"))
        tenants = [each for each in stats.tenants if self.policy.operations(identity, each.name)]
        stats = replace(
            stats, tenants=tenants, conversations={}, transports=(), hosts=(), hit_curve=HitCurve()
        )
        return replace(stats, namespaces=own, sessions=sessions, traffic=None, commands={})

    def note(
        self,
        counter: str,
        identity: str,
        action: str,
        target: str,
        outcome: str,
        address: str = "",
        **numbers: int,
    ) -> None:
        """Audit an event, and add 1, or its number ``count``, to a counter."""
        record = self.audit.record_data if counter.endswith("commands") else self.audit.record
        record(identity, action, target[:_MAX_TARGET_CHARS], outcome, address, **numbers)
        with self._lock:
            self._counts[f"security_{counter}"] += numbers.get("count", 1)

    def note_command(self, session_id: int, opcode: str, keys: int, outcome: str) -> None:
        """Note a refused or sampled command; called in a lane's worker."""
        who = self.sessions.get(session_id) or Applicant(ANONYMOUS, "")
        counter = "sampled_commands" if outcome == OK else "refused_commands"
        self.note(
            counter, who.identity, opcode, who.namespace, outcome, session=session_id, keys=keys
        )

    def note_end(self, session_id: int, reason: str) -> None:
        """Forget a session, and note why it has ended."""
        if (who := self.sessions.pop(session_id, None)) is not None:
            self.note("ended_sessions", who.identity, "EndSession", reason, OK, session=session_id)

    def counters(self) -> dict[str, int]:
        """Return the guard's counters and those of the audit log."""
        with self._lock:
            counts = {**self._counts, **self.audit.counters()} if self.is_active else {}
        return counts | {"security_refused_callers": self.trust.refusals.count}


def prepare_protection(device: Device, config: SecurityConfig) -> str:
    """Return a NIC's ``protection_of``, or raise ``ConfigError`` if the settings need more."""
    protection = protection_of(device)
    if config.encrypts(transport_of_device(device)):
        require_protection(protection, "security.data_path")
        # The first protected queue pair loads kernels, for which no peer should wait.
        with closing(device.create_cq(2)) as completions:
            device.create_qp(completions, QpOptions(1, 1, protected=True)).close()
    return protection
