"""The sessions of a lane that have work. The loop's walks visit only these."""

from __future__ import annotations

from dpu_agent.data.state import Connection, Serving, connection_at, server_at
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native._active_set_kernels import active_count, active_row


@kernel
def active_sessions(serving: Serving) -> int:
    return active_count(server_at(serving.server, 0).active)


@kernel
def active_session(serving: Serving, position: int) -> Connection:
    """Return the record of an active session, which may have ended meanwhile."""
    index = active_row(server_at(serving.server, 0).active, position)
    check(0 <= index < serving.connection_count)
    return connection_at(serving.connections, index)
