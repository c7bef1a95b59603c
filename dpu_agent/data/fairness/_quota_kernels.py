"""A tenant's quotas, which all lanes share under a lock.

A rate is kept as the time until which its past use is paid. A command may start once that time has
come, however large it is; the commands after it wait for its cost.
"""

from __future__ import annotations

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.data.fairness.share_state import Quota
from dpu_agent.data.state import Command
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.records import NULL

START, WAIT, REFUSE = range(3)
BURST_NS = 10_000_000
"""An idle tenant saves up this much of each rate."""
_CLAIM_NS = 5_000_000


@kernel
def _bill_offload(quota: Quota, now: int) -> None:
    unbilled = quota.offload_ns + quota.cipher_ns - quota.billed_ns
    if unbilled > 0:
        quota.billed_ns += unbilled
        begun = max(quota.offload_paid_at, now - unbilled - BURST_NS)
        quota.offload_paid_at = begun + int(unbilled * quota.ns_per_offload_ns)


@kernel
def _judge(quota: Quota, arrived_at: int, offloads: bool, now: int) -> int:
    deadline = arrived_at + quota.max_wait_ns
    if offloads and quota.offload_paid_at > now:
        return REFUSE if quota.offload_paid_at > deadline else WAIT
    is_next = now >= quota.claim_ends_at or arrived_at <= quota.claim_arrival
    is_paid = quota.ns_per_byte == 0 or quota.bytes_paid_at <= now
    verdict = WAIT
    if is_next and is_paid and not 0 < quota.most_in_flight <= quota.in_flight:
        verdict = START
    elif now >= deadline or (quota.in_flight == 0 and quota.bytes_paid_at > deadline):
        verdict = REFUSE  # only a command in flight could bring a refund
    if is_next:
        quota.claim_arrival = arrived_at
        quota.claim_ends_at = now + _CLAIM_NS if verdict == WAIT else 0
    return verdict


@kernel
def ask(quota: Quota, command: Command, offloads: bool, has_room: bool, now: int) -> int:
    """Return START, WAIT or REFUSE. START charges ``asked_bytes``, and ``settle`` must follow."""
    check(command.quota == NULL and command.asked_bytes >= 0)  # no command is charged twice
    enter(quota.gate)
    _bill_offload(quota, now)
    check(quota.in_flight >= 0)
    verdict = _judge(quota, command.arrived_at, offloads, now) if has_room else REFUSE
    if verdict == START:
        quota.in_flight += 1
        quota.waited += now > command.arrived_at
        begun = max(quota.bytes_paid_at, now - BURST_NS)
        quota.bytes_paid_at = begun + int(command.asked_bytes * quota.ns_per_byte)
    quota.refused += verdict == REFUSE
    leave(quota.gate)
    return verdict


@kernel
def charge_cipher(quota: Quota, spent_ns: int) -> None:
    """Count the time that a cipher thread has worked for the tenant."""
    check(spent_ns >= 0)
    enter(quota.gate)
    quota.cipher_ns += spent_ns
    leave(quota.gate)


@kernel
def settle(quota: Quota, unmoved_bytes: int, now: int) -> None:
    """End a command that was started, and refund the bytes that it did not move."""
    enter(quota.gate)
    _bill_offload(quota, now)
    check(quota.in_flight > 0)
    quota.in_flight -= 1
    quota.bytes_paid_at -= int(unmoved_bytes * quota.ns_per_byte)
    leave(quota.gate)
