"""Post the payload of a lane that several classes or tenants share.

A NIC serves queue pairs alike, and posted work cannot be overtaken. So the lane posts little at a
time, and chooses each chunk by deficit round robin. A tenant that is active alone is not limited.
"""

from __future__ import annotations

from dpu_agent.data import state
from dpu_agent.data._active_kernels import active_session, active_sessions
from dpu_agent.data._posting_kernels import can_post_chunk, post_chunk
from dpu_agent.data.fairness._turn_kernels import next_turn
from dpu_agent.data.fairness.share_state import turn_at
from dpu_agent.data.state import Serving, connection_at, server_at
from kvlane.kernels.jit import check, kernel

WINDOW_BYTES = 1 << 20
"""Posted payload of all sessions at which a contended lane pauses."""
_REQUEST_BYTES = WINDOW_BYTES // state.SEND_QUEUE_DEPTH
"""The least cost of a request. With it, one session can fill the window even with tiny blocks."""
ACTIVE_NS = 50_000_000
"""A session counts as active for this long after its last completion, as more is likely to come."""
STALLED_NS = 5_000_000
"""Payload that has not moved for this long leaves the window, so a stuck host stops no other."""


@kernel
def _load_of(connection: state.Connection) -> int:
    """Return the part of the window that a session's posted payload takes."""
    check(0 <= connection.room <= state.SEND_QUEUE_DEPTH and connection.posted_bytes >= 0)
    requests = state.SEND_QUEUE_DEPTH - connection.room if connection.posted_bytes else 0
    return int(max(connection.posted_bytes, requests * _REQUEST_BYTES))


@kernel
def _survey_session(server: state.Server, connection: state.Connection, now: int) -> None:
    """Add a session's readiness, activity and posted payload to its tenant and its class."""
    leaf = turn_at(server.turns, connection.leaf)
    check(leaf.children == 0 and leaf.session == connection.index)
    tenant = turn_at(server.turns, leaf.parent)
    service = turn_at(server.turns, tenant.parent)
    if connection.posted_bytes == 0:
        connection.moved_at = now
    leaf.is_ready = 0
    if now - connection.moved_at < STALLED_NS:
        service.window_bytes += _load_of(connection)
        if can_post_chunk(connection):
            leaf.is_ready = tenant.is_ready = service.is_ready = 1
    if tenant.active_tenants == 0 and (leaf.is_ready or now < connection.active_until):
        tenant.active_tenants = 1
        service.active_tenants += 1


@kernel
def _survey_sessions(serving: Serving, now: int) -> None:
    """Sum up the active sessions. The others were not ready at their last survey."""
    server = server_at(serving.server, 0)
    for rank in range(turn_at(server.turns, 0).children):
        service = turn_at(server.turns, 1 + rank)
        service.is_ready = service.active_tenants = service.window_bytes = 0
    for position in range(active_sessions(serving)):
        connection = active_session(serving, position)
        if connection.in_use:
            tenant = turn_at(server.turns, turn_at(server.turns, connection.leaf).parent)
            tenant.is_ready = tenant.active_tenants = 0
    for position in range(active_sessions(serving)):
        connection = active_session(serving, position)
        if connection.in_use:
            _survey_session(server, connection, now)


@kernel
def _pauses(server: state.Server, rank: int, now: int) -> bool:
    """Whether a lower class leaves the lane free for the real-time command that is likely to come.

    A caller that waits for each answer has nothing queued when its turn comes, so weights alone
    would give it no share. The pauses grow as the weights fall, and no class starves.
    """
    gap_ns = server.yielding_gap_ns
    if rank == 0 or now - turn_at(server.turns, 1).posted_at >= gap_ns:
        return False
    return bool(now - turn_at(server.turns, 1 + rank).posted_at < gap_ns << 2 * (rank - 1))


@kernel
def _survey(serving: Serving, now: int) -> tuple[bool, bool, bool]:
    """Mark the ready nodes. Return whether a chunk waits, may be posted, and has no rival."""
    server = server_at(serving.server, 0)
    _survey_sessions(serving, now)
    active, window, waits, is_ready = 0, 0, False, False
    for rank in range(turn_at(server.turns, 0).children):
        service = turn_at(server.turns, 1 + rank)
        yields, posted = active > 0, service.window_bytes
        active += service.active_tenants
        waits |= service.is_ready != 0
        service.chunk_bytes = server.yielding_bytes if yields else state.CHUNK_BYTES
        if yields and posted >= server.yielding_bytes:
            # Payload from the time when the class was alone must not shut the higher class out.
            service.is_ready, posted = 0, server.yielding_bytes
        if yields and _pauses(server, rank, now):
            service.is_ready = 0
        is_ready |= service.is_ready != 0
        window += posted
    return waits, is_ready and (active == 1 or window < WINDOW_BYTES), active == 1


@kernel
def post_in_turns(serving: Serving, now: int) -> bool:
    """Post the chunks whose turn has come; return whether others were held back."""
    server = server_at(serving.server, 0)
    while True:
        waits, may_post, is_alone = _survey(serving, now)
        if not may_post:
            return waits
        service, tenant, leaf = next_turn(server.turns)
        limit = state.LONG_CHUNK_BYTES if is_alone else service.chunk_bytes
        connection = connection_at(serving.connections, leaf.session)
        check(connection.in_use != 0 and limit > 0)
        check(connection.outgoing_head < connection.outgoing_tail)  # as the survey has found
        room = connection.room
        nbytes = post_chunk(serving, connection, limit)
        nbytes = max(nbytes, (room - connection.room) * _REQUEST_BYTES)
        leaf.deficit -= nbytes
        service.posted_at = now
        if not is_alone:
            service.deficit -= nbytes
            tenant.deficit -= nbytes
