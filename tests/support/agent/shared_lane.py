"""A ``ServerRig`` whose sessions have terms, in virtual time."""

from __future__ import annotations

from typing import Any

from dpu_agent.data.fairness.config import FairnessConfig, TenantQuota
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.data.fairness.terms import SessionTerms
from dpu_agent.tenants.sources import Sources
from kvlane.capsule import Opcode, Response
from tests.support.agent import capsule_host
from tests.support.agent.capsule_host import CapsuleHost, ServerRig, key_array


class Limited(Fairness):
    """Quotas with the sources that their tallies count."""

    def __init__(self, config: FairnessConfig, tenants: dict[str, TenantQuota]) -> None:
        self.sources = Sources(quotas=tenants)
        super().__init__(config, tenants, self.sources.tallies)


def limited(max_wait_ms: int = 2000, **limits: Any) -> Fairness:
    """Shares in which the tenant "a" has these limits."""
    return Limited(FairnessConfig(max_wait_ms=max_wait_ms), {"a": TenantQuota(**limits)})


def send(host: CapsuleHost, opcode: Opcode, *numbers: int) -> None:
    """Send a command whose keys and buffers have the same numbers."""
    buffers = host.descriptors(*numbers, length=capsule_host.BLOCK_BYTES)
    moves = opcode in (Opcode.STORE, Opcode.RETRIEVE, Opcode.OFFLOAD)
    host.send(opcode, key_array(*numbers), buffers if moves else None)


class SharedLane(ServerRig):
    """One lane of the agent that ``fairness`` belongs to."""

    def __init__(self, fairness: Fairness | None = None, **options: Any) -> None:
        super().__init__(queue_depth=8, **options)
        self.server.close(1)
        self.fairness = fairness or limited()
        self.server.share_by(self.fairness)
        self.reports: list[tuple[int, str, int, str]] = []
        self.server.report_to(lambda *report: self.reports.append(report))

    def host(self, tenant: str, **terms: Any) -> CapsuleHost:
        sources = self.fairness.sources if isinstance(self.fairness, Limited) else Sources()
        host = self.attach(len(self.hosts) + 1, owner=sources.owner_of_name(tenant))
        self.hosts.append(host)
        self.server.set_terms(host.session, SessionTerms(tenant, **terms))
        return host

    def call(self, host: CapsuleHost, opcode: Opcode, *numbers: int) -> Response:
        send(host, opcode, *numbers)
        self.run()
        (response,) = host.responses()
        return response

    def wait(self, ms: int) -> None:
        self._now += ms * 1_000_000
        self.server.poll(self._now)
        self.run()

    def step(self) -> None:
        """Execute one request of each queue pair, as a NIC that serves them alike."""
        self._now += 10_000
        self.fabric._execute_heads()
        self.server.poll(self._now)

    def posted_bytes(self, host: CapsuleHost) -> int:
        return int(self.server._by_id[host.session]._record.posted_bytes)
