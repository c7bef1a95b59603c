"""Note the states of traced commands; ``telemetry.tracing`` turns these marks into spans."""

from __future__ import annotations

from dpu_agent.data.state import MARKS, Command, Connection, Server, mark_at
from kvlane.capsule import TRACE_AT, CommandStatus
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import words_at


@kernel
def read_trace(command: Command) -> None:
    """Copy the trace's ids out of a valid capsule."""
    ids = words_at(command.capsule + TRACE_AT, 3)
    command.trace_high, command.trace_low = ids[0], ids[1]
    command.parent_span = ids[2] if command.status == CommandStatus.OK.value else 0


@kernel
def mark_state(server: Server, connection: Connection, command: Command, now: int) -> None:
    """Note a command's state. A full table loses the mark, and never delays the command."""
    check(server.marks != 0)  # only a lane that traces reads a parent span
    if server.mark_count < MARKS:
        mark = mark_at(server.marks, server.mark_count)
        mark.session, mark.number = connection.session, command.number
        mark.state, mark.at = command.state, now
        mark.opcode, mark.key_count = command.opcode, command.key_count
        mark.status, mark.waited_for = command.status, command.waited_for
        mark.trace_high, mark.trace_low = command.trace_high, command.trace_low
        mark.parent_span = command.parent_span
        server.mark_count += 1
