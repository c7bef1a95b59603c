"""Hold commands to their tenant's quotas, and note the commands that are to be reported."""

from __future__ import annotations

import numpy as np

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.data import _capsule_kernels as capsules
from dpu_agent.data._region_kernels import is_inside
from dpu_agent.data.fairness._quota_kernels import START, ask, settle
from dpu_agent.data.fairness._stored_kernels import claims_of, fits, limits_tenant
from dpu_agent.data.fairness.share_state import quota_at
from dpu_agent.data.state import REPORT_BATCH, Command, Connection, Server, Serving, report_at
from kvlane.capsule import CommandStatus, KeyStatus, Opcode
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import NULL

_REFUSED_BLOCKS = (
    KeyStatus.BAD_LENGTH.value,
    KeyStatus.CHECKSUM_MISMATCH.value,
    KeyStatus.NOT_PERSISTENT.value,
    KeyStatus.BAD_DATA.value,
)
_UNMOVED = (
    KeyStatus.EXISTS.value,
    KeyStatus.NOT_FOUND.value,
    KeyStatus.NO_SPACE.value,
    KeyStatus.BAD_LENGTH.value,
    KeyStatus.BAD_REGION.value,
)


@kernel
def hold_back(server: Server, connection: Connection, command: Command) -> None:
    """Queue a command for its tenant's quotas."""
    check(command.quota == NULL)  # the row's last command was settled
    command.asked_bytes = 0
    for i in range(command.key_count):
        buffer = capsules.descriptor_of(command, i)
        length = as_int(buffer.length)
        if is_inside(connection, as_int(buffer.addr), length, as_int(buffer.rkey)):
            command.asked_bytes += length
    ring = words_at(connection.held, connection.row_count)
    ring[connection.held_tail % connection.row_count] = command.row
    connection.held_tail += 1
    check(connection.held_tail - connection.held_head <= connection.row_count)
    server.has_held = 1


@kernel
def _has_room(serving: Serving, connection: Connection, command: Command) -> bool:
    """Spare a STORE beyond a limit its wait for other quotas. The reservation checks again."""
    if command.opcode != Opcode.STORE.value or not limits_tenant(connection.quota):
        return True
    enter(claims_of(serving).gate)
    has_room = fits(serving, connection, connection.quota, command, np.arange(command.key_count))
    leave(claims_of(serving).gate)
    return has_room


@kernel
def ask_quota(serving: Serving, connection: Connection, command: Command, now: int) -> int:
    """Return START, WAIT or REFUSE for a command that is held back."""
    if connection.quota == NULL:  # the terms have changed
        return START
    quota = quota_at(connection.quota, 0)
    offloads = command.opcode == Opcode.OFFLOAD.value or connection.has_pipeline != 0
    offloads = offloads or capsules.has_step(command)
    verdict = ask(quota, command, offloads, _has_room(serving, connection, command), now)
    if verdict == START:
        command.quota = connection.quota
    return verdict


@kernel
def settle_quota(command: Command, now: int) -> None:
    """Give back what an executed command took from its quota and did not use."""
    check(command.quota != NULL)
    results, moved = capsules.results_of(command), 0
    for i in range(command.key_count):
        if results[i].status in _UNMOVED:
            continue
        if command.opcode == Opcode.RETRIEVE.value:
            moved += as_int(results[i].length)
        else:
            moved += as_int(capsules.descriptor_of(command, i).length)
    settle(quota_at(command.quota, 0), command.asked_bytes - moved, now)
    command.quota = NULL


@kernel
def _outcome_of(command: Command) -> int:
    """Return the command's status, or the negated one of a key that was refused."""
    outcome = int(command.status)
    if outcome == CommandStatus.OK.value and capsules.moves_payload(command.opcode):
        results, is_store = capsules.results_of(command), command.opcode == Opcode.STORE.value
        for i in range(len(results)):
            status = as_int(results[i].status)
            if status == KeyStatus.BAD_REGION.value:
                return -int(status)
            is_refused = is_store and status in _REFUSED_BLOCKS
            if is_refused and capsules.descriptor_of(command, i).length > 0:
                outcome = -int(status)
    return outcome


@kernel
def note_report(server: Server, connection: Connection, command: Command) -> None:
    """Note a refused or sampled command. Reports wait for a batch, or for the loop's return."""
    outcome = _outcome_of(command)
    is_refused = outcome != CommandStatus.OK.value
    if is_refused or (connection.audit_every and command.number % connection.audit_every == 0):
        check(server.report_count < server.awaiting_size + REPORT_BATCH)  # the length of reports
        report = report_at(server.reports, server.report_count)
        report.session, report.opcode = connection.session, command.opcode
        report.key_count, report.outcome = command.key_count, outcome
        server.report_count += 1
        if server.report_count >= REPORT_BATCH:
            server.attention = 1
