"""A STORE or RETRIEVE that is sent behind others, and whose deadline begins after them."""

from __future__ import annotations

import time
from typing import Any, NamedTuple

from host_driver.command_queue.single_job import RETRIEVE, STORE, SingleOperation
from host_driver.connection.session import Session
from host_driver.operations.base import Operation
from host_driver.operations.buffers import Blocks, Positions
from kvlane.capsule import KeyArray

_NEVER_NS = 1 << 62


class SaveTerms(NamedTuple):
    """The conditions of a save."""

    generation: int | None = None
    """The link's generation when the engine began its blocks. A later clear drops the save."""
    replaces: bool = False
    """Whether the agent's blocks under the same keys are deleted first."""


def send_retrieve(
    session: Session, keys: KeyArray, into: Blocks, offset: int | None
) -> Operation[Any]:
    """Send a RETRIEVE; ``outcome_of`` must follow."""
    short = session.short_path.operation(RETRIEVE, keys, into, offset)
    return _send(session, short or session.retrieve(keys, into, offset))


def send_store(
    session: Session, keys: KeyArray, blocks: Blocks, positions: Positions, patience_ms: int
) -> Operation[Any]:
    """Send a STORE; ``outcome_of`` must follow."""
    if positions is None and (short := session.short_path.operation(STORE, keys, blocks)):
        short.job.set_patience(patience_ms)
        return _send(session, short)
    return _send(session, session.store(keys, blocks, positions=positions, patience_ms=patience_ms))


def outcome_of(session: Session, operation: Operation[Any], timeout_ms: int) -> Any:
    """Wait for a transfer, and return its result or raise its error."""
    if not operation.ended:
        operation.deadline_ns = time.monotonic_ns() + timeout_ms * 1_000_000
        session.poller.finish_in_stream(operation)
    if isinstance(operation, SingleOperation):
        return session.short_path.result_of(operation)
    return operation.outcome()


def _send(session: Session, operation: Operation[Any]) -> Operation[Any]:
    if isinstance(operation, SingleOperation):
        session.poller.post_in_stream(operation)
    else:
        session.post(operation)
    operation.deadline_ns = _NEVER_NS
    return operation
